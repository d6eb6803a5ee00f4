"""Which endpoint of a peer is used, and when the others are probed."""

import ipaddress

from wgmap.addresses import Endpoint
from wgmap_agent.core.data.path import RELAY_RETRY_S, Path
from wgmap_agent.core.types import Attachment

A, B, C, ELSEWHERE = (Endpoint(ipaddress.ip_address(f"192.0.2.{n}"), 51820) for n in range(1, 5))
RELAY = Endpoint(ipaddress.ip_address("fd00:1::7"), 51820)


def make_path(*endpoints: Endpoint) -> Path:
    attachment = Attachment(relays={RELAY.address.packed[:8]})
    return Path(endpoints or (A, B, C), attachment.is_relay, failback_s=60.0)


def path_through_nat() -> Path:
    path = make_path(A, B, RELAY)
    path.on_contact(expects_nat=True)
    return path


def test_the_first_endpoint_that_answers_is_used() -> None:
    path = make_path()
    assert path.targets() == (A,)
    path.on_packet_timeout(0.5)
    assert path.targets(is_repeat=True) == (A, B, C)
    assert path.on_answer(1.0, B)
    assert not path.on_answer(1.1, C)
    assert path.targets(is_repeat=True) == (B,)


def test_an_answer_from_an_endpoint_that_was_not_probed_only_causes_a_probe() -> None:
    path = make_path()
    assert not path.on_answer(1.0, ELSEWHERE)
    assert path.endpoint == A
    assert path.take_probes() == (A, ELSEWHERE)


def test_silence_probes_the_endpoint_in_use_and_then_all() -> None:
    path = make_path()
    path.on_answer(1.0, B)
    path.on_silence(5.0, expects_nat=False)
    assert path.take_probes() == (B,)
    assert path.take_probes() == ()
    for _ in range(2):
        path.on_silence(5.0, expects_nat=False)
        assert path.take_probes() == (B, A, C)
    assert path.on_answer(7.0, C)


def test_a_stream_without_replies_keeps_its_path() -> None:
    path = make_path()
    path.on_silence(0.5, expects_nat=False)
    assert path.take_probes() == (A,)
    assert not path.on_answer(1.0, A)
    path.on_silence(0.5, expects_nat=False)
    assert path.take_probes() == ()


def test_the_best_endpoint_is_retried_less_often_if_it_fails_again() -> None:
    path, tried = make_path(), list[int]()
    path.on_answer(0.0, B)
    for second in range(2000):
        path.try_better(second)
        if path.take_probes():
            tried.append(second)
            if len(tried) == 3:
                assert path.on_answer(second, A)
                path.search()
                path.take_probes()
                assert path.on_answer(second, B)
    assert tried[:4] == [60, 120, 180, 420]
    assert path.endpoint == B


def test_the_endpoint_in_use_stays_while_the_servers_name_it() -> None:
    path = make_path()
    assert path.on_answer(1.0, B)  # A is dead.
    assert path.on_advertised(2.0, (A, B, ELSEWHERE), expects_nat=False)
    assert path.endpoint == B
    path.try_better(2.0)
    assert path.take_probes() == (A,)
    assert path.on_advertised(3.0, (A, C), expects_nat=False)
    assert path.endpoint == A


def test_wireguards_roamed_endpoint_is_adopted_except_right_after_our_own_change() -> None:
    path = make_path()
    path.on_answer(1.0, B)
    path.on_interface_dump(1.2, 1.2, A)
    assert path.endpoint == B
    path.on_interface_dump(1.6, 1.6, ELSEWHERE)
    assert path.endpoint == ELSEWHERE


def test_failed_handshakes_cause_a_search_and_then_try_each_endpoint_in_turn() -> None:
    path, used = make_path(), list[Endpoint | None]()
    path.on_handshake_timeout(0.0, 0)
    assert path.take_probes() == (A, B, C)
    for attempts in range(1, 7):
        path.on_handshake_timeout(float(attempts), attempts)
        used.append(path.endpoint)
    assert used == [B, C, A, B, C, A]


def test_through_a_nat_all_endpoints_are_tried_until_one_answers() -> None:
    path = path_through_nat()
    assert path.targets() == (A, B, RELAY)
    assert path.on_message(ELSEWHERE), "a NAT may have a port for each destination"
    assert path.targets() == (ELSEWHERE,)
    assert path.targets(is_repeat=True) == (ELSEWHERE, A, B, RELAY)
    assert path.allows(100)
    assert not path.allows(1000), "it may be a victim's address"
    assert not path.on_message(B)
    assert path.on_answer(1.0, ELSEWHERE)
    assert not path.is_searching
    assert path.targets(is_repeat=True) == (ELSEWHERE,)


def test_any_direct_endpoint_is_better_than_a_relay() -> None:
    path = path_through_nat()
    assert path.on_message(RELAY)
    assert path.on_answer(1.0, RELAY)
    assert path.is_relayed
    for now in (6.0, 11.0, 21.0, 41.0):  # The searches back off.
        assert not path.try_better(now - 0.1)
        assert path.try_better(now)
        assert set(path.take_probes()) == {A, B, RELAY}
        assert not path.on_answer(now, RELAY)
    assert path.on_message(B)
    assert path.on_answer(200.0, B)
    assert (path.endpoint, path.abandoned_relay) == (B, RELAY)
    assert not path.on_message(RELAY)
    assert not path.on_answer(201.0, RELAY)


def test_a_peer_that_moves_behind_its_nat_is_probed_without_leaving_the_current_path() -> None:
    path = path_through_nat()
    path.on_message(ELSEWHERE)
    assert path.on_answer(1.0, ELSEWHERE)
    assert path.on_advertised(2.0, (C, RELAY), expects_nat=True)
    assert path.endpoint == ELSEWHERE
    assert path.take_probes() == (ELSEWHERE, C, RELAY)
    assert path.on_answer(2.1, C)


def test_wireguards_roaming_to_a_relay_is_undone_while_the_peer_answers_directly() -> None:
    """A handshake that began on the relay, or data on its way there, leads WireGuard back."""
    path = path_through_nat()
    path.on_answer(1.0, A)
    path.on_interface_dump(2.0, 1.9, RELAY)
    assert (path.endpoint, path.abandoned_relay, path.changed_at) == (A, RELAY, 2.0)
    path.search()  # The peer receives nothing, so the relay may be its only path by now.
    path.on_interface_dump(3.0, 2.9, RELAY)
    assert path.is_relayed


def test_a_late_answer_through_a_relay_does_not_replace_a_new_direct_path() -> None:
    path = path_through_nat()
    assert path.on_answer(1.0, B)
    path.search()
    assert not path.on_answer(1.04, RELAY)
    assert path.on_answer(2.0, RELAY)


def test_the_relay_of_another_server_starts_no_search_on_a_direct_path() -> None:
    path, other = path_through_nat(), RELAY._replace(address=RELAY.address + 1)
    path.on_answer(1.0, A)
    assert not path.on_advertised(2.0, (A, B, other), expects_nat=True)
    assert (path.is_searching, path.endpoints[-1]) == (False, other)


def test_a_relay_that_wireguard_returned_to_is_soon_left_again() -> None:
    path = path_through_nat()
    assert path.on_answer(1.0, B)
    path.search()
    path.on_interface_dump(2.0, 2.0, RELAY)
    assert path.is_relayed
    assert path.try_better(2.0 + RELAY_RETRY_S)
