"""Foreign changes and failed operations are repaired, with a backoff if they recur."""

import ipaddress
import itertools

import pytest

from support.sim.agents.keys import key_of
from wgmap.addresses import Endpoint
from wgmap.net.routes import Rule
from wgmap.wg.interface import InterfaceState, PeerState
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.reconcile import Reconciler
from wgmap_agent.core.schedule import Timers
from wgmap_agent.core.types import (
    Interface,
    InterfaceEntry,
    Kind,
    PeerEntry,
    RouteEntry,
    State,
    StateChange,
)

KEY, OWN = key_of(1).public, key_of(2).public
HERE = Endpoint(ipaddress.ip_address("192.0.2.1"), 51820)
PREFIX = ipaddress.ip_network("10.66.2.1/32")
ROUTE = RouteEntry(Interface.DATA, None)
PEER = PeerEntry(HERE, (PREFIX,))
DESIRED: State = {
    (Kind.ROUTE, PREFIX): ROUTE,
    (Kind.PEER, (Interface.DATA, KEY)): PEER,
    (Kind.LINK, Interface.DATA): 1420,
}
KERNEL = frozenset((Kind.LINK, Kind.ROUTE))


def device(*peers: PeerState) -> InterfaceState:
    return InterfaceState("data", OWN, 51820, {one.key: one for one in peers})


def settled() -> Reconciler:
    kernel = Reconciler(Timers(), Problems())
    assert len(kernel.changes(0.0, DESIRED, ())) == 3
    assert kernel.changes(0.0, DESIRED, DESIRED) == []
    return kernel


def run(kernel: Reconciler, now: float) -> None:
    while kernel._timers.run_next(now):
        pass


def test_entries_are_added_after_their_dependencies_and_removed_before_them() -> None:
    kernel = Reconciler(Timers(), Problems())
    kinds = [one.kind for one in kernel.changes(0.0, DESIRED, ())]
    assert kinds == [Kind.LINK, Kind.PEER, Kind.ROUTE]
    gone = kernel.changes(1.0, {}, DESIRED)
    assert [one.kind for one in gone] == kinds[::-1]
    assert all(one.new is None for one in gone)


def test_only_touched_entries_are_compared_until_the_kernel_state_is_read() -> None:
    kernel, changed = settled(), {**DESIRED, (Kind.LINK, Interface.DATA): 1300}
    assert kernel.changes(1.0, changed, ()) == []
    kernel.on_kernel_state(
        2.0, {name: its for name, its in DESIRED.items() if name[0] in KERNEL}, KERNEL
    )
    assert len(kernel.changes(2.0, changed, ())) == 1


def test_foreign_removals_are_restored_and_foreign_additions_are_removed() -> None:
    kernel = settled()
    other = ipaddress.ip_network("10.66.9.9/32")
    found: State = {(Kind.LINK, Interface.DATA): 1420, (Kind.ROUTE, other): ROUTE}
    kernel.on_kernel_state(1.0, found, KERNEL)
    changes = kernel.changes(1.0, DESIRED, ())
    assert changes == [
        StateChange(Kind.ROUTE, other, ROUTE, None),
        StateChange(Kind.ROUTE, PREFIX, None, ROUTE),
    ]


def test_a_peer_removed_by_another_program_is_restored_but_a_roamed_endpoint_is_kept() -> None:
    kernel, elsewhere = settled(), Endpoint(ipaddress.ip_address("192.0.2.9"), 51820)
    peer = PeerState(KEY, elsewhere, (PREFIX,), 0, None, 0, 0)
    kernel.on_interface_dump(1.0, 0.9, Interface.DATA, device(peer))
    moved = {**DESIRED, (Kind.PEER, (Interface.DATA, KEY)): PEER._replace(endpoint=elsewhere)}
    own: State = {(Kind.WIREGUARD, Interface.DATA): InterfaceEntry(OWN, 51820)}
    assert kernel.changes(1.0, {**moved, **own}, moved) == []
    kernel.on_interface_dump(2.0, 1.9, Interface.DATA, device())
    [change] = kernel.changes(2.0, {**moved, **own}, ())
    assert (change.old, change.new) == (None, PEER._replace(endpoint=elsewhere))


def test_a_change_undone_by_another_program_is_detected_despite_an_identical_dump() -> None:
    kernel, same = settled(), device(PeerState(KEY, HERE, (PREFIX,), 0, None, 0, 0))
    entry, new = (Kind.PEER, (Interface.DATA, KEY)), PEER._replace(keepalive_s=25)
    desired: State = {
        **DESIRED,
        entry: new,
        (Kind.WIREGUARD, Interface.DATA): InterfaceEntry(OWN, 51820),
    }
    kernel.on_interface_dump(1.0, 0.9, Interface.DATA, same)
    assert kernel.changes(1.0, desired, [entry]) == [StateChange(*entry, PEER, new)]
    kernel.on_interface_dump(2.0, 1.9, Interface.DATA, same)
    assert kernel.changes(2.0, desired, ()) == [StateChange(*entry, PEER, new)]


def test_a_peers_removal_waits_only_for_its_own_backoff() -> None:
    kernel = settled()
    entry = Kind.PEER, (Interface.DATA, KEY)
    for keepalive_s in range(1, 10):
        altered = PeerState(KEY, HERE, (PREFIX,), keepalive_s, None, 0, 0)
        kernel.on_interface_dump(1.0, 0.9, Interface.DATA, device(altered))
    assert kernel.change(entry, PEER) == []
    [removal] = kernel.change(entry, None)
    kernel.on_change_failed(1.0, removal, "busy")
    assert kernel.change(entry, None) == []


def test_an_interface_dump_older_than_the_last_change_is_ignored() -> None:
    kernel = settled()
    kernel.changes(5.0, {**DESIRED, (Kind.LINK, Interface.TUN): 1420}, [(Kind.LINK, Interface.TUN)])
    kernel.on_interface_dump(5.1, 4.9, Interface.DATA, device())
    assert kernel.changes(5.1, DESIRED, DESIRED) == []


def test_a_failed_change_is_retried_with_exponential_backoff() -> None:
    kernel, now, tries = settled(), 1.0, list[float]()
    kernel.on_change_failed(now, StateChange(Kind.ROUTE, PREFIX, None, ROUTE), "no such device")
    while now < 200:
        now = max(now, kernel._timers.deadline())
        run(kernel, now)
        for change in kernel.changes(now, DESIRED, DESIRED):
            tries.append(now)
            kernel.on_change_failed(now, change, "no such device")
    waits = [round(b - a, 1) for a, b in itertools.pairwise(tries)]
    assert waits[:2] == [0.2, 0.2]
    assert waits == sorted(waits)
    assert max(waits) == 60
    [problem] = kernel._problems.all(now)
    assert problem.what == "the route to 10.66.2.1/32: no such device"


def test_a_change_that_fails_for_weeks_is_still_retried_every_minute() -> None:
    kernel, now = settled(), 1.0
    for _ in range(2000):
        kernel.on_change_failed(now, StateChange(Kind.ROUTE, PREFIX, None, ROUTE), "no such device")
        now = kernel._timers.deadline()
    assert now > 60 * 1980


NAMES = {
    Kind.WIREGUARD: (Interface.DATA, "the key and port of the data interface"),
    Kind.LINK: (Interface.TUN, "the state and MTU of the tun interface"),
    Kind.ADDRESS: ((Interface.TUN, PREFIX), "the address 10.66.2.1/32 of the tun interface"),
    Kind.RULE: (Rule(family=4, priority=4342, table=254), "the policy rule with priority 4342"),
    Kind.FIREWALL: ("wgmap_wgm-tun", "the nftables table wgmap_wgm-tun"),
    Kind.PEER: ((Interface.DATA, KEY), f"the WireGuard peer {KEY} of the data interface"),
    Kind.ROUTE: (PREFIX, "the route to 10.66.2.1/32"),
    Kind.REDIRECT: (Interface.TUN, "the tc filter of the tun interface"),
    Kind.OWNER: (PREFIX, "the nftables element for the owner of 10.66.2.1/32"),
    Kind.UP: (PREFIX, "the nftables element for the tunnel to 10.66.2.1/32"),
    Kind.BLOCKED: (PREFIX, "the nftables element that blocks 10.66.2.1/32"),
}


@pytest.mark.parametrize("kind", Kind)
def test_repeated_foreign_changes_of_an_entry_are_reported_as_a_problem(kind: Kind) -> None:
    kernel, (name, text) = Reconciler(Timers(), Problems()), NAMES[kind]
    for at in range(3):
        assert kernel._problems.all(at) == ()
        kernel.changes(at, {(kind, name): 1}, {(kind, name)})
        kernel.on_kernel_state(at, {}, frozenset((kind,)))
    [problem] = kernel._problems.all(3.0)
    assert problem.what == f"{text}: another program changes it again and again"
    assert problem.since_s == 1.0  # it came back twice before
    assert "find that program" in problem.fix
    assert kernel._problems.all(20.0) == ()


@pytest.mark.parametrize("kind", [Kind.FIREWALL, Kind.UP, Kind.BLOCKED])
def test_a_flushed_nftables_table_is_restored_without_growing_backoff(kind: Kind) -> None:
    kernel = Reconciler(Timers(), Problems())
    desired: State = {(kind, NAMES[kind][0]): 1}
    [change] = kernel.changes(0.0, desired, ())
    for at in range(1, 20):
        kernel.on_kernel_state(at, {}, frozenset((kind,)))
        run(kernel, at + 0.1)
        assert kernel.changes(at + 0.1, desired, ()) == [change]
    kernel.on_change_failed(20.0, change, "timed out")
    run(kernel, 20.3)
    assert kernel.changes(20.3, desired, ()) == [change], "the flushes do not delay a retry"


def test_a_removal_that_failed_is_tried_again() -> None:
    kernel = settled()
    rest = {name: value for name, value in DESIRED.items() if name[0] is not Kind.ROUTE}
    [change] = kernel.changes(1.0, rest, DESIRED)
    kernel.on_change_failed(1.0, change, "busy")
    assert kernel.changes(1.1, rest, DESIRED) == []
    run(kernel, 1.3)
    assert kernel.changes(1.3, rest, ()) == [change]


def test_the_first_reconciliation_adopts_matching_kernel_state_without_changes() -> None:
    kernel = Reconciler(Timers(), Problems())
    there = PeerState(KEY, HERE, (PREFIX,), 0, None, 0, 0)
    found: State = {(Kind.LINK, Interface.DATA): 1420, (Kind.ROUTE, PREFIX): ROUTE}
    kernel.start(found, {Interface.DATA: device(there)})
    own: State = {(Kind.WIREGUARD, Interface.DATA): InterfaceEntry(OWN, 51820)}
    assert kernel.changes(0.0, {**DESIRED, **own}, ()) == []
