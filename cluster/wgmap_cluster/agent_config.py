"""Who an agent is, as its configuration says it (TOML): by ``wgmap peer add``, and to who joins."""

import json
from ipaddress import ip_address

from wgmap.addresses import Endpoint
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.prefixes import Prefixes, covers, text
from wgmap_cluster.state.rows import Peer, Server
from wgmap_cluster.state.state import State

HEAD = """\
# Configuration of the wgmap agent {name}, for its /etc/wgmap/agent.toml.
# The private keys are the agent's own: `wgmap-agent keygen` makes them.
# Behind a port forwarding, write the outer address as a server's endpoint.
# docs/reference/configuration.md has all other keys, such as ports and the MTU.

"""
AGENT = """\
[agent]
name = "{name}"
instance = {instance}
prefixes = {prefixes}
overlay = {overlay}

[control]
prefix = {control_prefix}
"""
SERVER = """
[[server]]
name = "{name}"
control_key = "{key}"
endpoint = "{endpoint}"
control_address = "{address}"
"""
LISP_CLIENT = """\
# {name} is a plain LISP client: there is no wgmap agent to configure.
# It must register from {address}, key id 0 or any other, with the map servers
"""


def render(peer: Peer, state: State) -> str:
    """Write the configuration of an agent, or a note for the owner of a plain LISP client."""
    if peer.control_key:
        return HEAD.format(name=peer.name) + identity(peer, state)
    note = LISP_CLIENT.format(name=peer.name, address=ip_address(peer.control_address))
    servers = (row for _, row in sorted(state.servers.items()))
    return note + "".join(f"#   {row.name}: {ip_address(row.underlay)}\n" for row in servers)


def identity(peer: Peer, state: State) -> str:
    """Write what an agent has to know of itself and the map servers, and nothing else."""
    overlay = state.overlay(peer.instance)
    outside = [own for own in peer.spec.prefixes if not any(covers(wide, own) for wide in overlay)]
    agent = AGENT.format(
        name=peer.name,
        instance=peer.instance,
        prefixes=_texts(peer.spec.prefixes),
        overlay=_texts((*overlay, *outside)),
        control_prefix=json.dumps(text(state.cluster.control_prefix)),
    )
    return agent + "".join(_server(row) for _, row in sorted(state.servers.items()))


def _texts(prefixes: Prefixes) -> str:
    return json.dumps([*map(text, prefixes)])


def _server(row: Server) -> str:
    return SERVER.format(
        name=row.name,
        key=PublicKey(row.control_key),
        endpoint=Endpoint(ip_address(row.underlay), row.control_port),
        address=ip_address(row.control_address),
    )
