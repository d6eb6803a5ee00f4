"""Real agents and responders, while an operator suspends and resumes their whole tenant."""

import pytest

from support.builders.policies import policy_commands, rule
from support.builders.state_machine import ORIGIN
from support.sim.agents.lab import Lab, start_lab
from support.sim.agents.network import ALWAYS, Fault
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap_cluster.state.commands import Expire, SuspendTenant

SUSPEND = SuspendTenant(DEFAULT_TENANT, True, ORIGIN)
RESUME = SuspendTenant(DEFAULT_TENANT, False, ORIGIN)


@pytest.fixture
def lab() -> Lab:
    """Two servers, and two hosts with a tunnel."""
    lab = start_lab(0.01, servers=2)
    lab.time_ping(lab.hosts[0], lab.hosts[1])
    lab.run(3)
    assert count_tunnels(lab) == [1, 1]
    return lab


def count_tunnels(lab: Lab) -> list[int]:
    return [len(host.data.peers) for host in lab.hosts]


def assert_no_traffic(lab: Lab) -> None:
    alice, bob = lab.hosts
    to_bob = alice.app.ping_every(1.0, bob.eid, 5)
    to_alice = bob.app.ping_every(1.0, alice.eid, 5)
    lab.run(40)  # No queue holds a packet for longer.
    assert (bob.app.delivery(to_bob).lost, alice.app.delivery(to_alice).lost) == (5, 5), lab.trace()


@pytest.mark.parametrize("duration_s", [60.0, 30 * 86400.0])
def test_tunnels_close_at_a_tenants_suspension_and_return_when_it_is_resumed(
    lab: Lab, duration_s: float
) -> None:
    alice, bob = lab.hosts
    lab.apply(SUSPEND)
    lab.run(0.1)
    assert count_tunnels(lab) == [0, 0], lab.trace()
    assert_no_traffic(lab)
    lab.apply(Expire(duration_s, (PeerNumber(1), PeerNumber(2))))
    lab.apply(RESUME)
    lab.run(0.2)
    assert lab.time_ping(alice, bob) < 0.5, lab.trace()
    assert lab.time_ping(bob, alice) < 0.5, lab.trace()


def test_a_host_that_ignores_the_suspension_reaches_no_peer_through_a_partitioned_server(
    lab: Lab,
) -> None:
    alice, bob = lab.hosts
    bob.reports = False
    bob.start()
    lab.servers[0].cut_off()
    lab.apply(SUSPEND)
    lab.run(0.1)
    assert count_tunnels(lab) == [0, 1], lab.trace()
    lab.servers[1].die()
    alice.start()  # Only its disk says now that it is suspended.
    assert_no_traffic(lab)
    assert not alice.data.peers


def test_agents_that_were_stopped_close_their_tunnels_when_they_start(lab: Lab) -> None:
    for host in lab.hosts:
        host.stop()
    lab.apply(SUSPEND)
    lab.run(150)  # The servers give up.
    for host in lab.hosts:
        host.start()
    lab.run(0.2)
    assert count_tunnels(lab) == [0, 0], lab.trace()


def test_a_responder_that_finds_the_suspension_in_a_snapshot_tells_the_hosts(lab: Lab) -> None:
    lab.driver.done(SUSPEND)
    lab.servers[0].restart()
    lab.run(0.1)
    assert count_tunnels(lab) == [0, 0], lab.trace()


@pytest.mark.parametrize("suspended_s", [5.0, 60.0], ids=["retransmitted", "parked"])
def test_a_right_that_is_withdrawn_meanwhile_ends_at_a_host_that_missed_the_suspension(
    suspended_s: float,
) -> None:
    lab = Lab(seed=0, delay=0.01)
    lab.checks_invariants = False
    intruder, victim = lab.hosts
    lab.set_peer(intruder, tags=("staff",))
    lab.set_peer(victim, tags=("db",))
    for command in policy_commands(rule("staff", "staff", "db", "*")):
        lab.apply(command)
    lab.start()
    lab.time_ping(intruder, victim)
    intruder.app.ping_every(5, victim.eid, 200)
    lab.run(60)
    intruder.stop()  # A hostile host closes no tunnel.
    lab.network.faults.append(Fault("ctl", destination=victim.name, count=ALWAYS))
    lab.apply(SUSPEND)
    lab.run(5)
    lab.set_peer(intruder, tags=())
    lab.run(suspended_s)
    lab.apply(RESUME)
    assert victim.data.peers
    lab.network.faults.clear()
    lab.run(330)  # A parked notification waits for the victim's next registration.
    assert not victim.data.peers, lab.trace()
