"""Subscriptions: which mappings are refreshed, when, and at which server.

The agent is a router, so it subscribes at a second server without waiting for a check.
"""

import cProfile
from dataclasses import replace
from ipaddress import IPv4Network
from itertools import pairwise
from typing import NamedTuple

import pytest

from support.core_control import (
    IDENTITY,
    LOW_KEY,
    SERVERS,
    TARGET,
    Control,
    id_of,
    locator,
    mark,
    net,
    record,
)
from wgmap.addresses import IPNetwork
from wgmap.lisp.messages import MapNotify, MapReply, Record
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.control.servers import SERVER_LIST, Server
from wgmap_agent.core.types import Mapping

PEER = Mapping(LOW_KEY, (), {TARGET: 5}, 3600.0, 0.0)


class Refresh(NamedTuple):
    at: float
    server: str
    prefix: IPNetwork


def numbered_peer(number: int) -> Mapping:
    key = PublicKey((1 + number).to_bytes(32, "little"))
    return Mapping(key, (), {IPv4Network((0x0A420200 + number, 32)): 1}, 3600.0, 0.0)


def subscribed(peers: list[Mapping], *servers: str) -> Control:
    """Return an agent that got these peers from these servers at time 1, and refreshes no other."""
    control = Control()
    control.subscriptions.unsubscribe(SERVER_LIST)
    control.measured(0.001)
    for peer in peers:
        for name in servers:
            control.subscriptions.subscribe(1.0, control.server(name), peer)
    return control


def run_refreshes(control: Control, until: float, peers: list[Mapping]) -> list[Refresh]:
    """Run the timers, answer each lookup at once, and return the lookups."""
    keys = {prefix: peer.key for peer in peers for prefix in peer.prefixes}
    refreshes = []
    while (now := control.deadline()) <= until:
        control.on_timer(now)
        control.answer_checks(now, {info.name for info in SERVERS})
        for name, request in control.requests(None):
            prefix = request.records[0].eid.prefix
            refreshes.append(Refresh(now, name, prefix))
            reply = MapReply(request.nonce, (record(str(prefix), locator(keys[prefix])),))
            answer = control.receive(now, name, reply)
            assert answer is not None
            control.subscriptions.subscribe(now, control.server(name), answer.update.mappings[0])
    return refreshes


def test_a_second_server_is_asked_after_the_staleness_limit() -> None:
    control = subscribed([PEER], "ms1")
    (refresh,) = run_refreshes(control, 1000.0, [PEER])
    assert refresh.server in {"ms2", "ms3"}
    assert refresh.prefix == TARGET
    assert refresh.at == pytest.approx(2.25)
    assert control.subscriptions.count_peers(2) == 1


def test_a_lost_server_costs_one_lookup_for_each_of_its_subscriptions() -> None:
    control = subscribed([PEER], "ms1", "ms2")
    control.subscriptions.on_servers_changed(10.0, control.server("ms3"))
    assert run_refreshes(control, 100.0, [PEER]) == []
    control.subscriptions.on_servers_changed(100.0, control.server("ms1"))
    (refresh,) = run_refreshes(control, 1000.0, [PEER])
    assert 100.0 < refresh.at < 120.0


def test_a_server_that_returns_without_authority_does_not_get_all_refreshes() -> None:
    control = subscribed([PEER], "ms1")
    returning = control.server("ms3")
    asked = []

    def start_refresh(_now: float, _prefix: IPNetwork, server: Server) -> bool:
        asked.append(server.info.name)
        return True

    control.lookups.start_refresh = start_refresh
    for count in range(14):
        returning.unresponsive = count < 10
        control.subscriptions._refresh(2.0 + count, PEER.key)
    assert asked == 10 * ["ms2"] + 2 * ["ms3", "ms2"]


def test_a_restarted_server_has_lost_its_subscriptions() -> None:
    control = subscribed([PEER], "ms1", "ms2")
    control.receive(2.0, "ms1", MapNotify(7, (), xtr=mark(4, 4, b"1" * 16).xtr()))
    assert run_refreshes(control, 10.0, [PEER]) == []
    control.receive(10.0, "ms1", MapNotify(8, (), xtr=mark(4, 4, b"2" * 16).xtr()))
    assert control.counters["server_restarted"] == 1
    assert control.context.replies.restarted == [control.server("ms1").info.control_address]
    assert len(run_refreshes(control, 40.0, [PEER])) == 1


def test_a_change_of_the_servers_does_not_postpone_a_mapping_refresh() -> None:
    control = subscribed([PEER], "ms1")
    control.subscriptions.on_servers_changed(2.24, control.server("ms3"))
    assert len(run_refreshes(control, 2.25, [PEER])) == 1


def test_a_move_causes_a_check_at_each_server_and_no_lookup() -> None:
    control = subscribed([replace(PEER, peer_id=id_of(LOW_KEY))], "ms1", "ms2")
    assert run_refreshes(control, 10.0, [PEER]) == []
    control.subscriptions.on_move(10.0)
    control.run(10.0, 10.01)
    assert control.answer_checks(10.01, ()) == len(SERVERS)
    assert control.requests(None) == []


def test_the_refreshes_of_outdated_mappings_are_paced() -> None:
    peers = [numbered_peer(number) for number in range(50)]
    control = subscribed(peers, "ms1", "ms2")
    control.subscriptions.refresh(10.0, [peer.key for peer in peers])
    times = [refresh.at for refresh in run_refreshes(control, 11.0, peers)]
    assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([0.01] * 49)


def test_a_mapping_is_refreshed_at_the_end_of_its_ttl() -> None:
    control = subscribed([PEER], "ms1")
    refreshes = run_refreshes(control, 3700.0, [PEER])
    assert len(refreshes) == 2
    assert refreshes[1].at == pytest.approx(3600.0, abs=5)


def test_an_unsubscribed_peer_is_not_refreshed() -> None:
    control = subscribed([PEER], "ms1")
    control.subscriptions.unsubscribe(LOW_KEY)
    assert run_refreshes(control, 100.0, [PEER]) == []


def test_an_unconfirmed_mapping_expires_and_cannot_be_prolonged() -> None:
    control = Control()
    unconfirmed = replace(PEER, expires=500.0, confirmed=None)
    control.subscriptions.subscribe(1.0, None, unconfirmed)
    control.subscriptions.subscribe(300.0, None, replace(unconfirmed, expires=900.0))
    control.run(1.0, 2000.0)
    assert control.expired == [(500.0, LOW_KEY)]


def test_refreshes_look_up_the_prefixes_of_a_peer_round_robin() -> None:
    """The answer about a prefix that the peer has lost says nothing about the peer."""
    control = subscribed([])
    prefixes = {net("10.66.2.1/32"): 0, net("10.66.3.1/32"): 0}
    control.subscriptions.subscribe(1.0, None, replace(PEER, prefixes=prefixes, confirmed=None))
    asked = set()
    while (now := control.deadline()) < 100.0:
        control.on_timer(now)
        control.answer_checks(now, {info.name for info in SERVERS})
        for name, request in control.requests(None):
            eid = request.records[0].eid
            asked.add(eid.prefix)
            control.receive(now, name, MapReply(request.nonce, (Record(eid, authoritative=True),)))
    assert asked - {IDENTITY.control_prefix} == prefixes.keys()


def calls_after_two_servers_fail(peer_count: int) -> int:
    """Return the number of function calls until all peers are refreshed at the third server."""
    peers = [numbered_peer(number) for number in range(peer_count)]
    by_prefix = {prefix: peer for peer in peers for prefix in peer.prefixes}
    control = subscribed(peers, "ms1", "ms2")
    refreshed: list[Mapping] = []

    def start_refresh(now: float, prefix: IPNetwork, server: Server) -> bool:
        refreshed.append(by_prefix[prefix])
        return True

    control.lookups.start_refresh = start_refresh
    with cProfile.Profile() as profile:
        for name in ("ms1", "ms2"):
            control.server(name).unresponsive = True
            control.subscriptions.on_servers_changed(2.0, control.server(name))
        for tick in range(250 + peer_count // 10):
            now = 2.0 + tick / 10
            answered = len(refreshed)
            control.on_timer(now)
            control.answer_checks(now, {"ms3"})
            for peer in refreshed[answered:]:
                control.subscriptions.subscribe(now, control.server("ms3"), peer)
    assert len(refreshed) == peer_count
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.slow
def test_refreshing_after_the_loss_of_two_servers_costs_time_linear_in_the_peers() -> None:
    # A step for each pair of peers would make the factor 100.
    assert calls_after_two_servers_fail(3_000) < 15 * calls_after_two_servers_fail(300)


def test_the_list_of_servers_is_subscribed_to_like_a_peer() -> None:
    control = Control()
    control.run(0.0, 0.01)
    assert control.requests(IDENTITY.control_prefix)
    control = Control()
    control.subscriptions.unsubscribe(SERVER_LIST)
    control.run(0.0, 100.0)
    assert control.requests(IDENTITY.control_prefix) == []
