"""The defaults of an agent and of a map server let both run on one machine."""

from wgmap_agent import config as agent
from wgmap_cluster import config as server


def test_an_agent_and_a_map_server_share_no_default_interface_or_port() -> None:
    tunnels = (
        agent.ControlSection(),
        agent.DataSection(),
        server.ControlSection(),
        server.MeshSection(),
    )
    assert len({tunnel.interface for tunnel in tunnels}) == len(tunnels)
    assert len({tunnel.port for tunnel in tunnels}) == len(tunnels)
