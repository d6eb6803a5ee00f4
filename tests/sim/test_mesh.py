"""The mesh tunnel between two servers, in the model of WireGuard."""

import pytest

from support.sim.agents.network import Fault
from support.sim.agents.plain_hosts import unconfigured_hosts
from wgmap_cluster.interfaces.mesh import KEEPALIVE_S
from wgmap_cluster.log.raft.settings import Settings


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_a_mesh_session_that_works_in_one_direction_only_is_replaced(delay: float) -> None:
    """Only the dialling server has data to send, and the other's keepalives still reach it."""
    world, dialling, listening = unconfigured_hosts(delay)
    dialling.add_peer(listening)
    listening.add_peer(dialling, KEEPALIVE_S)
    world.run(6)

    # The listening server responds twice, and forgets the session that the other one uses.
    dialling.network.faults.append(Fault("data.init", duplicate=True))
    dialling.device.initiate(dialling.device.peers[listening.device.key])
    world.run(1)

    settings = Settings()
    broken_at = world.now
    while not dialling.is_answered_within(settings.connect_timeout_s + settings.retry_s):
        assert world.now - broken_at < 40, world.format_log()
        dialling.send(listening)
    assert listening.device.unreadable
