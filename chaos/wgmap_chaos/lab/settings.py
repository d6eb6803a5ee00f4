"""The configuration of a lab's daemons, as dictionaries ready for TOML."""

import tomllib
from typing import Any

from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY, Agent, Server, Topology


def server_settings(topology: Topology, server: Server) -> dict[str, Any]:
    """Return the configuration of a server."""
    return {
        "server": {
            "name": server.name,
            "state_dir": str(topology.paths.state(server.name)),
            "endpoints": [str(interface.ip) for interface in server.underlay],
            "admin_socket": str(topology.paths.socket(server.name)),
        },
        "control": {"interface": server.control_interface, "prefix": str(CONTROL_PREFIX)},
        "mesh": {"interface": server.mesh_interface},
        "overlay": {"prefixes": [str(prefix) for prefix in OVERLAY]},
    }


def agent_settings(topology: Topology, agent: Agent, printed: str) -> dict[str, Any]:
    """Add the lab's paths and interface names to the configuration that enrolment printed.

    Raises tomllib.TOMLDecodeError.
    """
    document = tomllib.loads(printed)
    _section(document, "agent").update(
        state_dir=str(topology.paths.state(agent.name)),
        socket=str(topology.paths.socket(agent.name)),
    )
    _section(document, "tun")["interface"] = agent.tun
    _section(document, "control")["interface"] = agent.control_interface
    _section(document, "data")["interface"] = agent.data_interface
    return document


def _section(document: dict[str, Any], name: str) -> dict[str, Any]:
    section: dict[str, Any] = document.setdefault(name, {})
    return section
