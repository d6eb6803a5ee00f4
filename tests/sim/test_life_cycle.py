"""Real agents and responders, while an operator suspends, resumes and deletes peers."""

from ipaddress import ip_address

import pytest

from support.builders.state_machine import ORIGIN
from support.sim.agents.host import Host
from support.sim.agents.lab import Lab
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_agent.assignment.assignments import SUSPENDED
from wgmap_cluster.state.commands import DeletePeer, Done, SetSuspended

RENEWAL_S = 330.0  # An agent repeats its registration within this time.


def start_with_tunnel(*, bob_follows: bool = False) -> Lab:
    lab = Lab(delay=0.01, servers=2)
    alice, bob = lab.hosts
    bob.reports = bob_follows  # Otherwise only Alice can close the tunnel.
    lab.start()
    lab.time_ping(alice, bob)
    return lab


def assert_cut_off(lab: Lab, alice: Host, bob: Host) -> None:
    """Assert that Alice drops Bob at once, and that no packet passes in either direction."""
    lab.run(0.1)
    assert bob.data_key not in alice.data.peers, lab.trace()
    to_bob = alice.app.ping_every(1.0, bob.eid, 5)
    to_alice = bob.app.ping_every(1.0, alice.eid, 5)
    lab.run(40)  # No queue holds a packet for longer.
    assert (bob.app.delivery(to_bob).lost, alice.app.delivery(to_alice).lost) == (5, 5), lab.trace()


def test_a_suspended_peer_is_cut_off_and_reached_again_when_it_is_resumed() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    assert lab.apply(SetSuspended("a2", DEFAULT_TENANT, True, ORIGIN)) == Done(1)
    assert_cut_off(lab, alice, bob)
    assert lab.apply(SetSuspended("a2", DEFAULT_TENANT, False, ORIGIN)) == Done(1)
    lab.wait_until(lambda: 2 in lab.state.peer_mappings, RENEWAL_S)
    lab.run(0.1)
    assert lab.time_ping(alice, bob) < 0.5, lab.trace()
    assert lab.time_ping(bob, alice) < 0.5, lab.trace()


@pytest.mark.slow
@pytest.mark.parametrize("timeout_s", [5, 30])
def test_a_stateful_firewall_delays_no_revocation(timeout_s: int) -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    alice.firewall_timeout_s = timeout_s
    lab.run(75)  # Alice has nothing to ask.
    assert bob.data_key in alice.data.peers
    assert lab.apply(SetSuspended("a2", DEFAULT_TENANT, True, ORIGIN)) == Done(1)
    assert_cut_off(lab, alice, bob)


def test_the_address_of_a_deleted_peer_leads_to_its_next_owner() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    assert lab.apply(DeletePeer("a2", DEFAULT_TENANT, ORIGIN)) == Done(1)
    assert_cut_off(lab, alice, bob)
    carol = lab.start_host(3, f"{bob.eid}/32")
    lab.run(3)
    ping = alice.app.ping(bob.eid)
    assert lab.time_answer(alice, [ping]) < 0.5, lab.trace()
    assert ping in carol.app.received
    assert bob.data_key not in alice.data.peers


def test_a_new_address_is_reached_although_it_was_unknown_a_moment_ago() -> None:
    lab = start_with_tunnel()
    alice = lab.hosts[0]
    address = ip_address("10.66.200.1")
    alice.app.ping(address)
    lab.run(0.2)
    lab.start_host(3, f"{address}/32")
    lab.run(1)
    assert lab.time_answer(alice, [alice.app.ping(address)]) < 0.5, lab.trace()


def test_a_suspended_host_closes_its_tunnels_reports_why_and_reconnects_when_resumed() -> None:
    lab = start_with_tunnel(bob_follows=True)
    alice, bob = lab.hosts
    lab.apply(SetSuspended("a2", DEFAULT_TENANT, True, ORIGIN))
    lab.run(0.1)
    assert not bob.data.peers
    assert SUSPENDED in [problem.what for problem in bob.status().problems]
    lab.apply(SetSuspended("a2", DEFAULT_TENANT, False, ORIGIN))
    lab.run(1)
    assert not bob.status().problems
    assert lab.time_ping(alice, bob) < 0.5, lab.trace()


def test_a_running_host_serves_a_network_that_an_operator_gives_it() -> None:
    lab = start_with_tunnel(bob_follows=True)
    alice, bob = lab.hosts
    lab.set_prefixes(bob.number, f"{bob.eid}/32", "10.66.50.0/24")
    lab.run(1)
    ping = alice.app.ping(ip_address("10.66.50.7"))
    assert lab.time_answer(alice, [ping]) < 0.5, lab.trace()
    assert ping in bob.app.received
    assert lab.resets() == 0
