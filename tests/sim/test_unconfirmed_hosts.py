"""The servers know which hosts had a tunnel to a revoked peer, and have not confirmed its end."""

import pytest

from support.builders.state_machine import ORIGIN
from support.sim.agents.device import POOL
from support.sim.agents.lab import DELAYS, Lab, start_lab
from support.sim.agents.network import ALWAYS, Fault
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_agent.core.settings import Settings
from wgmap_cluster.responder.subscriptions import STOPPED_S
from wgmap_cluster.responder.unconfirmed import OVERDUE_S
from wgmap_cluster.state import commands
from wgmap_cluster.stream.messages import UnconfirmedQuery


def unconfirmed(lab, peer=None, remind=()):
    """Return the hosts that any server lists for a peer, or else as overdue."""
    number = lab.state.peer(peer.name).number if peer else 0
    reminded = tuple(lab.state.peer(host.name).number for host in remind)
    query = UnconfirmedQuery(0, DEFAULT_TENANT, number, reminded)
    names = set()
    for server in lab.servers:
        [reply] = server.service.on_replica_message(query, lab.now)
        server.processes[0].resume()  # The service has a new timer.
        names |= {lab.state.peers[entry.host].name for entry in reply.hosts}
    return names


def with_tunnel(delay=0.02, settings=None):
    lab = start_lab(delay, agents=3, settings=settings)
    lab.checks_invariants = False
    thief, victim, _ = lab.hosts
    lab.time_ping(thief, victim)
    lab.run(30)
    return lab


@pytest.mark.parametrize("delay", DELAYS)
def test_a_running_host_confirms_at_once_and_one_without_a_tunnel_need_not(delay):
    lab = with_tunnel(delay)
    thief, victim, stranger = lab.hosts
    stranger.stop()
    lab.revoke(1)
    assert unconfirmed(lab, thief) == {victim.name}
    lab.run(0.1 + 2 * delay)
    assert unconfirmed(lab, thief) == set()
    assert victim.peer(thief.eid) is None


def test_a_stopped_agent_is_overdue_until_it_starts_and_drops_the_peer():
    lab = with_tunnel()
    thief, victim, _ = lab.hosts
    victim.stop()
    lab.revoke(1)
    lab.run(OVERDUE_S / 2)
    assert (unconfirmed(lab, thief), unconfirmed(lab)) == ({victim.name}, set())
    lab.run(300)
    assert unconfirmed(lab) == {victim.name}
    victim.start()
    lab.run(5)
    unconfirmed(lab, remind=[victim])
    lab.run(1)
    assert (unconfirmed(lab, thief), unconfirmed(lab)) == (set(), set())
    assert victim.peer(thief.eid) is None


def test_a_reminder_ends_the_doubt_of_a_server_that_the_host_did_not_hear():
    lab = with_tunnel()
    _, victim, _ = lab.hosts
    lab.network.faults += [Fault("", each.name, victim.name, count=ALWAYS) for each in lab.servers]
    lab.revoke(1)
    lab.run(60)
    lab.network.faults.clear()
    assert unconfirmed(lab, remind=[victim]) == {victim.name}
    lab.run(6)
    assert unconfirmed(lab) == set()


@pytest.mark.slow
@pytest.mark.parametrize("has_stopped", [True, False], ids=["stopped", "ran until just now"])
def test_only_a_stopped_agent_is_remembered_long_after_its_subscription(has_stopped):
    lab = with_tunnel(settings=Settings(unconfirmed_s=900))  # A dormant tunnel is subscribed too.
    thief, victim, _ = lab.hosts
    if has_stopped:
        victim.stop()
    for _ in range(round((1.5 * STOPPED_S) / 60)):
        lab.run(60)
        lab.apply(commands.Expire(lab.state.cluster.clock + 60))
    assert has_stopped or victim.tunnel_state(thief) is None
    victim.stop()
    lab.revoke(1)
    assert unconfirmed(lab, thief) == ({victim.name} if has_stopped else set())


def test_no_host_is_listed_for_a_peer_that_was_resumed():
    lab = with_tunnel()
    thief, victim, _ = lab.hosts
    victim.stop()
    lab.apply(commands.SetSuspended(thief.name, DEFAULT_TENANT, True, ORIGIN))
    lab.run(2 * OVERDUE_S)
    assert unconfirmed(lab) == {victim.name}
    lab.apply(commands.SetSuspended(thief.name, DEFAULT_TENANT, False, ORIGIN))
    assert unconfirmed(lab) == set()


@pytest.mark.parametrize("stopped_s", [None, 1, 600])
def test_a_gateways_member_must_confirm_the_revocation_of_a_device(stopped_s):
    lab = Lab(delay=0.02, agents=0)
    lab.add_gateway_group()
    member = lab.add_member(1)
    phone = lab.add_device(9, POOL[9])
    lab.start()
    lab.run(10)
    if stopped_s:
        member.stop()
        lab.run(stopped_s)
    lab.apply(commands.Revoke(phone.name, ORIGIN))
    assert unconfirmed(lab, phone) == {member.name}
    lab.run(1)
    assert unconfirmed(lab, phone) == ({member.name} if stopped_s else set())


def test_a_member_that_runs_no_gateway_confirms_the_revocation_of_a_device_too():
    lab = Lab(delay=0.02, agents=1)
    lab.add_gateway_group()
    lab.set_peer(lab.hosts[0], group=lab._gateway_group_number())
    phone = lab.add_device(9, POOL[9])
    lab.start()
    lab.run(10)
    lab.apply(commands.Revoke(phone.name, ORIGIN))
    assert unconfirmed(lab, phone) == {lab.hosts[0].name}
    lab.run(1)
    assert unconfirmed(lab, phone) == set()
