"""Which endpoint of a peer is used."""

import ipaddress

from wgmap.addresses import Endpoint
from wgmap_agent.core.path import RELAY_S, Path
from wgmap_agent.core.settings import Settings

A, B, C, ELSEWHERE = (Endpoint(ipaddress.ip_address(f"192.0.2.{n}"), 51820) for n in range(1, 5))


RELAY = Endpoint(ipaddress.ip_address("fd00:1::7"), 51820)


def path() -> Path:
    return Path(Settings(), (A, B, C), A)


def test_the_first_to_answer_is_used_until_there_is_doubt() -> None:
    one = path()
    assert one.endpoint == A
    assert one.targets(repeated=False) == (A,)
    assert one.targets(repeated=True) == (A, B, C)
    assert not one.answered(1.0, ELSEWHERE)  # whoever sends from there
    assert one.answered(1.0, B)
    assert not one.answered(1.1, C)
    assert one.targets(repeated=True) == (B,)
    one.doubt()
    assert one.take_untried() == (B,)
    assert one.take_untried() == ()
    for _ in range(2):
        one.doubt()
        assert one.take_untried() == (A, B, C)
    assert one.answered(2.0, C)


def test_a_stream_that_nobody_answers_keeps_its_path() -> None:
    one = path()
    one.doubt()
    assert one.take_untried() == (A,)
    assert not one.answered(1.0, A)
    one.doubt()
    assert one.take_untried() == ()


def test_the_best_one_is_tried_again_ever_more_rarely() -> None:
    one, tried = path(), list[int]()
    one.answered(0.0, B)
    for second in range(2000):
        one.improve(second)
        if one.take_untried():
            tried.append(second)
            if len(tried) == 3:
                assert one.answered(second, A)
                one.doubt()
                one.take_untried()
                assert one.answered(second, B)
    assert tried[:4] == [60, 120, 180, 420]
    assert one.endpoint == B


def test_a_new_endpoint_of_a_peer_leaves_the_one_in_use() -> None:
    one = path()
    assert one.answered(1.0, B)  # A is dead
    assert one.advertised(2.0, (A, B, ELSEWHERE))
    assert one.endpoint == B
    one.improve(2.0)
    assert one.take_untried() == (A,)
    assert one.advertised(3.0, (A, C))
    assert one.endpoint == A


def test_wireguard_is_followed_but_not_right_after_a_change() -> None:
    one = path()
    one.answered(1.0, B)
    one.follow(1.2, 1.2, A)
    assert one.endpoint == B
    one.follow(1.6, 1.6, ELSEWHERE)
    assert one.endpoint == ELSEWHERE


def test_each_one_has_its_turn_while_handshakes_fail() -> None:
    one, used = path(), list[Endpoint | None]()
    for tries in range(1, 7):
        one.failed(float(tries), tries)
        used.append(one.endpoint)
    assert used == [B, C, A, B, C, A]


def search() -> Path:
    """A path with a NAT on it, and a relay."""
    return Path(Settings(), (A, B, RELAY), A, {RELAY.address.packed[:8]}, has_nat=True)


def test_where_a_nat_is_between_all_endpoints_are_written_to_until_one_answers() -> None:
    one = search()
    assert one.targets(repeated=False) == (A, B, RELAY)
    assert one.heard(ELSEWHERE), "a NAT may have a port for each destination"
    assert one.targets(repeated=False) == (ELSEWHERE,)
    assert one.targets(repeated=True) == (ELSEWHERE, A, B, RELAY)
    assert one.allows(100)
    assert not one.allows(1000), "it may be a victim's address"
    assert not one.heard(B)
    assert one.answered(1.0, ELSEWHERE)
    assert not one.is_searching
    assert one.targets(repeated=True) == (ELSEWHERE,)


def test_any_path_is_better_than_a_relay() -> None:
    one = search()
    assert one.heard(RELAY)
    assert one.answered(1.0, RELAY)
    assert one.is_relayed
    assert not one.improve(5.0)
    for at in (6.0, 16.0, 36.0):  # ever more rarely
        assert one.improve(at)
        assert set(one.take_untried()) == {A, B, RELAY}
        assert not one.answered(at, RELAY)
        assert not one.improve(at + 4.9)
    assert one.heard(B)
    assert one.answered(200.0, B)
    assert (one.endpoint, one.left) == (B, RELAY)
    assert not one.heard(RELAY)
    assert not one.answered(201.0, RELAY)


def test_a_peer_that_moves_behind_its_nat_is_searched_without_leaving_the_path() -> None:
    one = search()
    assert one.answered(1.0, ELSEWHERE)
    assert one.advertised(2.0, (C, RELAY))
    assert one.endpoint == ELSEWHERE
    assert one.take_untried() == (ELSEWHERE, C, RELAY)
    assert one.answered(2.1, C)


def test_wireguard_is_not_followed_to_a_relay_while_the_peer_answers_directly() -> None:
    """A handshake that began on the relay, or data on its way there, leads it back."""
    one = search()
    one.answered(1.0, A)
    one.follow(2.0, 1.9, RELAY)
    assert (one.endpoint, one.left, one.set_at) == (A, RELAY, 2.0)
    one.search()  # the peer hears nothing: it may have no other way by now
    one.follow(3.0, 2.9, RELAY)
    assert one.is_relayed


def test_a_late_answer_through_a_relay_does_not_replace_a_new_direct_path() -> None:
    one = search()
    assert one.answered(1.0, B)
    one.search()
    assert not one.answered(1.04, RELAY)
    assert one.answered(2.0, RELAY)


def test_the_relay_of_another_server_starts_no_search_on_a_direct_path() -> None:
    one, other = search(), RELAY._replace(address=RELAY.address + 1)
    one.answered(1.0, A)
    assert not one.advertised(2.0, (A, B, other))
    assert (one.is_searching, one.endpoints[-1]) == (False, other)


def test_a_relay_that_wireguard_returned_to_is_soon_left_again() -> None:
    one = Path(Settings(), (A, RELAY), RELAY, {RELAY.address.packed[:8]}, has_nat=True)
    assert one.answered(1.0, A)
    one.search()
    one.follow(2.0, 2.0, RELAY)
    assert one.is_relayed
    assert one.improve(2.0 + RELAY_S)
