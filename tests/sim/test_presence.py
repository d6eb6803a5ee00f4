"""The leader's detection of online and offline peers, with real agents, gateways and responders."""

import pytest

from support.builders.state_machine import ORIGIN
from support.sim.agents.device import POOL
from support.sim.agents.lab import Lab
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_cluster.replica.expiry import TICK_S, LeaderClock
from wgmap_cluster.replica.hearing import AGENT_SILENCE_S, Reporter
from wgmap_cluster.replica.presence import PresenceJudge
from wgmap_cluster.state.commands import DeletePeer, Expire, SetSuspended
from wgmap_cluster.state.life_cycle import EPHEMERAL_GRACE_S, MIN_LISTENING_S
from wgmap_cluster.state.peer_set import PeerSet

OFFLINE_AFTER_S = 120.0
PROMISED_S = 240.0


class Leader:
    """The periodic tasks of the replica of a lab's only server."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._clock = LeaderClock()
        self._judge = PresenceJudge(lab.now, OFFLINE_AFTER_S)
        self._received: dict[str, int] = {}

    def run(self, seconds: float) -> list[tuple[str, bool]]:
        """Run the leader for a time, and return the peers that have gone online or offline."""
        lab = self._lab
        changes = []
        for _ in range(int(seconds / TICK_S)):
            lab.run(TICK_S)
            self._read_counters()
            hearing = lab.servers[0].reporter.report(lab.now)
            for command in self._judge.tick(lab.now, lab.now, lab.state, [hearing]):
                lab.apply(command)
                changes += [(lab.state.peers[row.peer].name, row.online) for row in command.rows]
            expire = self._clock.tick(lab.now, 1, lab.state, is_deaf=self._judge.is_deaf(lab.now))
            assert expire is not None
            lab.apply(expire)
            for peer in self._clock.abandoned:
                lab.apply(DeletePeer(peer.name, peer.tenant, ORIGIN, if_abandoned=True))
        return sorted(changes)

    def restart(self) -> None:
        """Forget all that the replica knows of packets and messages."""
        self._judge = PresenceJudge(self._lab.now, OFFLINE_AFTER_S)
        self._lab.servers[0].reporter = Reporter(self._lab.now, OFFLINE_AFTER_S)

    def _read_counters(self) -> None:
        [server] = self._lab.servers
        for host in self._lab.hosts:
            received = server.wireguard.peers[host.control.key].rx_bytes
            if received != self._received.get(host.name, 0):
                now, state = self._lab.now, self._lab.state
                sender = PeerSet([state.names[DEFAULT_TENANT][host.name]])
                server.reporter.on_packets(now, sender, now, state.online)
            self._received[host.name] = received


@pytest.mark.slow
def test_an_ephemeral_host_survives_an_outage_during_which_only_a_lan_host_reaches_servers() -> (
    None
):
    lab = Lab(delay=0.01, servers=1, agents=3)
    neighbour, alice, bob = lab.hosts
    lab.set_peer(bob, ephemeral=True)
    lab.start()
    leader = Leader(lab)
    assert leader.run(TICK_S) == [("a1", True), ("a2", True), ("a3", True)]
    for has_uplink, seconds in ((False, 2 * MIN_LISTENING_S), (True, PROMISED_S)):
        alice.is_connected = has_uplink
        bob.is_connected = has_uplink
        assert leader.run(seconds) == [("a2", has_uplink), ("a3", has_uplink)]
    assert lab.time_ping(alice, bob) < 0.5, lab.trace()
    bob.is_connected = False
    assert leader.run(PROMISED_S) == [("a3", False)]
    lab.apply(Expire(lab.state.cluster.clock + EPHEMERAL_GRACE_S))
    assert leader.run(TICK_S) == []
    assert list(lab.state.peers) == list(lab.state.presence) == [neighbour.number, alice.number]


def start_host_and_leader() -> tuple[Lab, Leader]:
    lab = Lab(delay=0.01, servers=1, agents=1)
    lab.checks_invariants = False
    lab.start()
    leader = Leader(lab)
    assert leader.run(TICK_S) == [("a1", True)]
    return lab, leader


def test_keepalives_keep_a_host_whose_agent_has_stopped_online_for_ten_minutes() -> None:
    lab, leader = start_host_and_leader()
    [host] = lab.hosts
    host.stop()
    assert leader.run(AGENT_SILENCE_S - 60) == []
    assert leader.run(60 + TICK_S) == [("a1", False)]
    leader.restart()
    assert leader.run(PROMISED_S) == []
    host.start()
    assert leader.run(TICK_S) == [("a1", True)]


@pytest.mark.slow
@pytest.mark.parametrize("is_suspended", [False, True])
def test_an_idle_agent_stays_online_across_a_restart_of_the_leader(*, is_suspended: bool) -> None:
    lab, leader = start_host_and_leader()
    if is_suspended:
        lab.apply(SetSuspended("a1", DEFAULT_TENANT, True, ORIGIN))
    assert leader.run(AGENT_SILENCE_S + PROMISED_S) == []
    leader.restart()
    assert leader.run(AGENT_SILENCE_S + PROMISED_S) == []


@pytest.mark.slow
def test_a_device_is_online_while_its_gateway_hears_it() -> None:
    lab = Lab(delay=0.01, servers=1, agents=0)
    lab.add_gateway_group()
    lab.add_member(1).set_group_address(has_address=True)
    phone = lab.add_device(2, POOL[4])
    lab.start()
    leader = Leader(lab)
    assert leader.run(TICK_S) == [("a1", True)]
    phone.up()
    assert leader.run(PROMISED_S) == [("d2", True)]
    phone.down()
    assert leader.run(PROMISED_S) == [("d2", False)]
    phone.up()
    assert leader.run(TICK_S) == [("d2", True)]
