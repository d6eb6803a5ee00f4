"""The leader's expiry with real agents and responders, while the servers' uplink is down."""

from array import array

import pytest

from support.builders.state_machine import ORIGIN, set_peer
from support.sim.agents.lab import Lab
from support.sim.agents.network import Datagram
from wgmap_cluster.replica.expiry import TICK_S, LeaderClock, hears_hosts
from wgmap_cluster.state.commands import DeletePeer
from wgmap_cluster.state.life_cycle import EPHEMERAL_GRACE_S
from wgmap_cluster.stream.messages import Presence


def test_only_its_own_outage_ends_an_ephemeral_host(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = Lab(delay=0.01, servers=1)
    alice, bob = lab.hosts
    [server] = lab.servers
    clock = LeaderClock()
    heard_at = array("d", [0.0])
    receive = server.receive

    def hear(datagram: Datagram) -> None:
        if not server.is_dead:
            heard_at[0] = lab.now
        receive(datagram)

    def lead_beyond_the_grace_period() -> None:
        for _ in range(int(EPHEMERAL_GRACE_S / TICK_S) + 5):
            lab.run(TICK_S)
            is_deaf = not hears_hosts(Presence(bytes(8), heard_at.tobytes()), lab.now)
            command = clock.tick(lab.now, 1, lab.state, is_deaf=is_deaf)
            assert command is not None
            lab.apply(command)
            for peer in clock.abandoned:
                lab.apply(DeletePeer(peer.name, peer.tenant, ORIGIN, if_abandoned=True))

    monkeypatch.setattr(server, "receive", hear)
    lab.apply(set_peer(lab.driver.machine, "a2", ephemeral=True))
    lab.start()
    lab.kill_servers()
    lead_beyond_the_grace_period()
    lab.revive_servers()
    lead_beyond_the_grace_period()
    assert bob.number in lab.state.peers
    assert lab.time_ping(alice, bob) < 0.5, lab.trace()
    bob.is_connected = False
    lead_beyond_the_grace_period()
    assert list(lab.state.peers) == [alice.number]
