"""Whose a prefix is: versions, disputes, withdrawals, limits; and what follows for the kernel."""

import ipaddress
import random
from dataclasses import replace
from ipaddress import IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.core_control import EPOCH, IDENTITY
from support.core_net import key_of
from wgmap.addresses import Endpoint
from wgmap_agent.core.records import Withdrawal
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.tunnel import Event, Phase, Tunnel
from wgmap_agent.core.tunnels import MAX_PREFIXES, Tunnels, is_newer
from wgmap_agent.core.types import Common, Kind, Mapping

ONE, OTHER, THIRD = (key_of(number).public for number in (1, 2, 3))


def net(text: str) -> IPv4Network:
    return IPv4Network(text)


def mapping(key: object, prefixes: dict[str, int], confirmed: float | None = 0.0) -> Mapping:
    number = [ONE, OTHER, THIRD].index(key)  # type: ignore[arg-type]
    endpoint = Endpoint(ipaddress.ip_address(f"192.0.2.{number + 1}"), 51820)
    named = {net(prefix): version for prefix, version in prefixes.items()}
    return Mapping(key, (endpoint,), named, 3600.0, confirmed, peer_id=number + 1)  # type: ignore[arg-type]


def tunnels(**settings: int) -> Tunnels:
    made = Settings(**settings)  # type: ignore[arg-type]
    return Tunnels(Common(IDENTITY, made, random.Random(1), EPOCH))


def take(all_: Tunnels, key: object, wins: bool = False, **prefixes: int) -> Tunnel | None:
    named = {name.replace("_", ".").replace("x", "/")[1:]: v for name, v in prefixes.items()}
    return all_.take(0.0, mapping(key, named), new=True, wins=wins)


def owner(all_: Tunnels, address: str) -> object:
    found = all_.of(ipaddress.ip_address(address))
    return None if found is None else found.mapping.key


@given(st.integers(1, 4095), st.integers(0, 4095))
def test_versions_are_compared_around_the_end(version: int, than: int) -> None:
    assert is_newer(version, 0)
    assert not is_newer(0, than)
    assert not (is_newer(version, than) and is_newer(than, version) and than)


def test_the_longest_prefix_counts() -> None:
    all_ = tunnels()
    take(all_, ONE, n10_66_128_0x17=1)
    take(all_, OTHER, wins=False, n10_66_130_0x24=1)
    assert owner(all_, "10.66.130.9") == OTHER
    assert owner(all_, "10.66.131.9") == ONE
    assert owner(all_, "10.67.0.1") is None


def test_a_newer_version_moves_a_prefix_and_an_older_one_is_disputed() -> None:
    all_ = tunnels()
    take(all_, ONE, n10_66_2_1x32=5, n10_66_3_1x32=5)
    take(all_, OTHER, n10_66_2_1x32=6)
    assert (owner(all_, "10.66.2.1"), owner(all_, "10.66.3.1")) == (OTHER, ONE)
    assert list(all_.conflicting) == [net("10.66.3.1/32")], "a message about ONE was missed"
    all_.conflicting.clear()
    take(all_, ONE, n10_66_2_1x32=5, n10_66_3_1x32=5)
    assert owner(all_, "10.66.2.1") == OTHER
    assert list(all_.conflicting) == [net("10.66.2.1/32")]
    take(all_, ONE, wins=True, n10_66_2_1x32=5)
    assert owner(all_, "10.66.2.1") == ONE
    assert len(all_.all()) == 1  # the other one has nothing left


def test_a_peer_that_switches_its_key_keeps_its_tunnel() -> None:
    all_ = tunnels()
    first = take(all_, ONE, n10_66_2_1x32=1, n10_66_3_1x32=1)
    switched = replace(mapping(ONE, {"10.66.4.1/32": 1}), key=OTHER)
    assert all_.take(0.0, switched, new=True) is first
    assert take(all_, THIRD, n10_66_4_1x32=3) is not first  # it is another peer's


@pytest.mark.parametrize("is_switching", [False, True])
def test_a_peer_does_not_get_the_key_of_another_tunnel(is_switching: bool) -> None:
    all_ = tunnels()
    first = take(all_, ONE, n10_66_2_1x32=1)
    assert first is not None
    all_.on(Event.SESSION, 0.0, first)
    if is_switching:
        all_.take(0.0, replace(mapping(ONE, {"10.66.2.1/32": 2}), key=THIRD), new=True)
    thief = replace(mapping(OTHER, {"10.66.3.1/32": 1}), key=ONE)
    assert all_.take(0.0, thief, new=True, wins=True) is None
    assert (all_.all(), first.key, first.phase) == ((first,), ONE, Phase.UP)
    assert bool(all_.conflicting) != is_switching, "its peer may have another key by now"


def test_a_peer_that_registers_the_endpoint_of_another_does_not_take_it_along() -> None:
    all_ = tunnels()
    first = take(all_, ONE, n10_66_2_1x32=1)
    assert first is not None
    endpoints = first.mapping.endpoints
    thief = replace(mapping(OTHER, {"10.66.3.1/32": 1}), endpoints=endpoints)
    second = all_.take(0.0, thief, new=True)
    assert second is not None
    assert all_.at(endpoints[0]) == (first, second)
    all_.on(Event.WITHDRAWN, 0.0, second)
    assert all_.at(endpoints[0]) == (first,)


def test_a_tunnel_that_was_found_on_the_device_learns_its_peer_id() -> None:
    all_ = tunnels()
    found = replace(mapping(ONE, {"10.66.2.1/32": 0}, None), peer_id=0)
    tunnel = all_.take(0.0, found, new=True)
    assert tunnel is not None
    assert take(all_, ONE, n10_66_2_1x32=1) is all_.of_peer(1) is tunnel


def test_an_answer_about_another_peer_takes_the_prefix_and_has_the_next_one_checked() -> None:
    all_ = tunnels()
    take(all_, ONE, n10_66_2_0x24=1, n10_66_3_1x32=1)
    all_.answered(0.0, net("10.66.2.0/24"), [mapping(ONE, {"10.66.2.0/24": 1})])
    assert owner(all_, "10.66.2.9") == ONE
    all_.answered(0.0, net("10.66.2.0/24"), [mapping(OTHER, {"10.66.2.0/32": 1})])
    assert owner(all_, "10.66.2.9") is None
    assert list(all_.conflicting) == [net("10.66.3.1/32")]


def test_what_lies_inside_is_disputed_and_a_refresh_takes_it() -> None:
    all_ = tunnels()
    take(all_, ONE, n10_66_2_1x32=1)
    take(all_, OTHER, n10_66_2_0x24=1)
    assert list(all_.conflicting) == [net("10.66.2.1/32")]
    take(all_, OTHER, wins=True, n10_66_2_0x24=1)
    assert owner(all_, "10.66.2.1") == OTHER


def test_a_message_with_an_older_version_changes_nothing_and_is_checked_by_a_refresh() -> None:
    """It is late, or its peer has made the version wrap around."""
    all_ = tunnels()
    take(all_, ONE, n10_66_2_1x32=5, n10_66_3_1x32=5)
    take(all_, ONE, n10_66_2_1x32=4)
    assert (owner(all_, "10.66.3.1"), list(all_.conflicting)) == (ONE, [net("10.66.2.1/32")])
    all_.conflicting.clear()
    all_.withdraw(0.0, Withdrawal(1, {net("10.66.2.1/32"): 4}))
    assert (owner(all_, "10.66.3.1"), list(all_.conflicting)) == (ONE, [net("10.66.2.1/32")])
    all_.withdraw(0.0, Withdrawal(1, {net("10.66.2.1/32"): 5}))
    assert all_.all() == ()


def test_prefixes_from_partial_answers_are_limited() -> None:
    all_ = tunnels()
    for number in range(2 * MAX_PREFIXES):
        piece = mapping(ONE, {f"10.66.{2 + number // 256}.{number % 256}/32": 1})
        all_.take(0.0, replace(piece, is_partial=True), new=True)
    assert len(all_.all()[0].mapping.prefixes) == MAX_PREFIXES
    assert (owner(all_, "10.66.2.255"), owner(all_, "10.66.3.0")) == (None, ONE)


def test_limits_are_counted() -> None:
    all_ = tunnels(max_tunnels=1)
    one = take(all_, ONE, n10_66_2_1x32=1)
    assert one is not None
    all_.on(Event.SESSION, 0.0, one)
    assert take(all_, OTHER, n10_66_3_1x32=1) is None
    assert all_._common.counters["tunnel_setup_limit_reached"] == 1


def test_the_state_follows_the_tunnels() -> None:
    all_ = tunnels()
    one = take(all_, ONE, n10_66_2_1x32=1)
    assert one is not None
    peer, route = (Kind.PEER, ("data", ONE)), (Kind.ROUTE, net("10.66.2.1/32"))
    assert all_.refresh() == {peer} == set(all_.state)
    assert all_.refresh() == set()
    all_.on(Event.SESSION, 0.0, one)
    assert all_.refresh() == {peer, route} == set(all_.state)
    all_.on(Event.WITHDRAWN, 0.0, one)
    assert one.phase is Phase.CLOSED
    assert all_.refresh() == {peer, route}
    assert all_.state == {}


KEYS = st.sampled_from([ONE, OTHER, THIRD])
PREFIXES = st.dictionaries(
    st.sampled_from(["10.66.2.0/24", "10.66.2.0/25", "10.66.2.1/32", "10.66.3.1/32"]),
    st.integers(0, 6),
    min_size=1,
)


@pytest.mark.parametrize("confirmed", [0.0, None])
@given(st.lists(st.tuples(KEYS, PREFIXES, st.booleans(), st.booleans()), max_size=12))
def test_a_prefix_has_one_owner_whatever_comes(
    confirmed: float | None, messages: list[tuple[object, dict[str, int], bool, bool]]
) -> None:
    all_ = tunnels()
    for key, prefixes, wins, is_gone in messages:
        if is_gone:
            gone = mapping(key, prefixes)
            all_.withdraw(0.0, Withdrawal(gone.peer_id, dict(gone.prefixes)))
        else:
            all_.take(0.0, mapping(key, prefixes, confirmed), new=True, wins=wins)
        all_.refresh()
        owned = [prefix for one in all_.all() for prefix in one.mapping.prefixes]
        assert len(owned) == len(set(owned)) == len(all_._owners)
        assert all(one.mapping.prefixes for one in all_.all())
        assert len(all_.state) == len(all_.all())


def test_what_a_refresh_does_not_name_is_gone() -> None:
    all_ = tunnels()
    take(all_, ONE, n10_66_2_1x32=5, n10_66_3_1x32=5)
    take(all_, ONE, wins=True, n10_66_3_1x32=5)
    assert owner(all_, "10.66.2.1") is None
    assert owner(all_, "10.66.3.1") == ONE


@pytest.mark.parametrize("case", ["whole", "partial", "over", "of a former run"])
def test_what_a_peer_lost_while_we_were_away_is_not_kept(case: str) -> None:
    """Its new owner could never be reached: the tunnel to the former one has its route."""
    all_, now = tunnels(), 4000.0 if case == "over" else 1.0
    confirmed = None if case == "of a former run" else 0.0
    known = mapping(ONE, {"10.66.2.1/32": 5, "10.66.3.1/32": 5}, confirmed)
    all_.take(0.0, known, new=True)
    all_.take(now, mapping(ONE, {"10.66.2.1/32": 5}, None), new=False)
    assert owner(all_, "10.66.3.1") == ONE, "that server may know less than we do"
    all_.take(0.0, known, new=False)
    answer = replace(mapping(ONE, {"10.66.2.1/32": 5}, now), is_partial=case != "whole")
    all_.take(now, answer, new=False)
    assert owner(all_, "10.66.2.1") == ONE
    assert owner(all_, "10.66.3.1") == (ONE if case == "partial" else None)


def test_a_new_peer_takes_the_place_of_an_unused_one() -> None:
    all_ = tunnels(max_tunnels=2)
    one, other = take(all_, ONE, n10_66_2_1x32=1), take(all_, OTHER, n10_66_3_1x32=1)
    assert one is not None
    assert other is not None
    all_.on(Event.SESSION, 0.0, one)
    assert take(all_, THIRD, n10_66_4_1x32=1) is not None
    assert (one.phase, other.phase) == (Phase.UP, Phase.CLOSED)
