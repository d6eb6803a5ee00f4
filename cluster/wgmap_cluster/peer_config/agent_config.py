"""Renders a host's identity file (TOML) from the cluster's state.

``wgmap peer add`` prints it with explanatory comments. A host that joins with an invitation
receives the same settings, without the comments. From then on either host follows its
``assignment``.
"""

from ipaddress import ip_address

from wgmap.config import to_toml
from wgmap.protocol.assignments import Assignment, Membership
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.wg.keys import PublicKey
from wgmap_cluster.membership.endpoints import control_endpoints
from wgmap_cluster.state.cluster_keys import usable_key
from wgmap_cluster.state.prefixes import is_covered, text
from wgmap_cluster.state.rows import Peer, Server
from wgmap_cluster.state.state import State

# A TOML writer cannot produce comments, so these two are plain text.
AGENT_COMMENT = """\
# Identity of the wgmap host {name}, for its /var/lib/wgmap-agent/identity.toml.
# The agent rewrites this file when the map servers change the host's settings.
# The private keys are the agent's own: `wgmap-agent keygen` makes them.
# Your own settings go into /etc/wgmap/agent.toml: see docs/reference/configuration.md.
# A router must offer its networks there, in agent.routes.

"""
LISP_CLIENT_COMMENT = """\
# {name} is a plain LISP client: there is no wgmap agent to configure.
# It must register from {address}, key id 0 or any other, with the map servers
"""


def render(peer: Peer, state: State) -> str:
    """Return a host's identity file, or instructions if the peer is a plain LISP client."""
    if peer.control_key:
        return AGENT_COMMENT.format(name=peer.name) + render_identity(peer, state)
    comment = LISP_CLIENT_COMMENT.format(name=peer.name, address=ip_address(peer.control_address))
    for server in _sorted_servers(state):
        comment += f"#   {server.name}: {server.endpoints[0].host}\n"
    return comment


def assignment(peer: Peer, state: State) -> Assignment:
    """Return a peer's assignment: the settings that the servers push to its running agent."""
    overlay = state.overlay(peer.tenant)
    # An agent accepts packets only for its overlay, which must therefore include its own prefixes.
    outside_overlay = [prefix for prefix in peer.spec.prefixes if not is_covered(prefix, overlay)]
    tenant = state.tenant(peer.tenant)
    group = state.group_of(peer)
    return Assignment(
        name=peer.name,
        tenant=state.tenant_label(peer.tenant),
        instance_id=peer.tenant,
        peer_id=peer.id,
        suspended=peer.suspended or state.is_suspended(peer.tenant),
        prefixes=peer.spec.prefixes,
        overlay=(*overlay, *outside_overlay),
        domain=tenant.domain if tenant else "",
        moved_from=peer.moved_from,
        has_policy=peer.tenant in state.policies,
        is_exit=state.is_exit(peer),
        group=None if group is None else _membership(group),
        certificate=peer.spec.certificate,
    )


def _membership(group: Peer) -> Membership:
    settings = group.spec.as_group
    assert settings is not None, "the state machine lets peers join only groups"
    return Membership(
        name=group.name,
        prefixes=group.spec.prefixes,
        address=settings.address,
        gateway_key=settings.gateway_key,
        port=settings.port,
        pools=group.spec.device_networks,
    )


def is_outdated(peer: Peer, state: State) -> bool:
    """Return whether a peer's agent has reported, but not yet about its current assignment."""
    if peer.report is None or peer.revoked:
        return False
    return peer.report.digest != assignment(peer, state).digest()


def render_identity(peer: Peer, state: State) -> str:
    """Return the settings that the cluster decides: an agent's name, addresses and map servers."""
    assigned = assignment(peer, state)
    control = {"prefix": text(state.cluster.control_prefix)}
    if key := usable_key(state):  # Otherwise the agent learns it from the first server it reaches.
        control["cluster_key"] = str(ClusterKey(key.number, key.public))
    return to_toml(
        {
            "agent": {
                "name": peer.name,
                "tenant": assigned.tenant,
                "instance_id": assigned.instance_id,
                "prefixes": [text(prefix) for prefix in peer.spec.prefixes],
                "overlay": [text(prefix) for prefix in assigned.overlay],
            },
            **({"names": {"domain": assigned.domain}} if assigned.domain else {}),
            "control": control,
            "server": [_server_table(server) for server in _sorted_servers(state)],
        }
    )


def _sorted_servers(state: State) -> list[Server]:
    return [state.servers[name] for name in sorted(state.servers)]


def _server_table(server: Server) -> dict[str, str | list[str]]:
    first, *others = map(str, control_endpoints(server))
    return {
        "name": server.name,
        "control_key": str(PublicKey(server.control_key)),
        "endpoint": first,
        **({"other_endpoints": others} if others else {}),
        "control_address": str(ip_address(server.control_address)),
    }
