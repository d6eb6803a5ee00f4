"""Rules for the table of servers, which gives the mesh and the agents their tunnels."""

from collections.abc import Collection

from msgspec.structs import replace

from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import MAX_SERVERS, Applied, Reason, RefusedError
from wgmap_cluster.state.rows import Server, tombstone
from wgmap_cluster.state.state import State


def set_server(state: State, command: commands.SetServer) -> Applied:
    """Add a server or change its keys and addresses."""
    new = command.server
    if state.servers.get(new.name) == new:
        return Applied(subjects=0)
    check_servers({**state.servers, new.name: new}.values())
    for reason, owner in (
        (Reason.ADDRESS_TAKEN, state.addresses.get(new.control_address)),
        (Reason.KEY_TAKEN, state.keys.get(new.control_key) or state.keys.get(new.mesh_key)),
    ):
        if owner is not None:
            raise RefusedError(reason, f"by peer {state.peers[owner].name}")
    audit_rows = record(state, command.origin, ("set server", new.name, ""))
    return Applied((new, *audit_rows))


def set_endpoints(state: State, command: commands.SetEndpoints) -> Applied:
    """Change a server's endpoints and mesh port, and forget where it was observed before."""
    old = _existing(state, command.name, command.mesh_key)
    if (old.endpoints, old.mesh_port) == (command.endpoints, command.mesh_port):
        return Applied(subjects=0)
    new = replace(old, endpoints=command.endpoints, mesh_port=command.mesh_port, observed=b"")
    hosts = " ".join(endpoint.host for endpoint in new.endpoints)
    return Applied((new, *record(state, command.origin, ("set endpoints", new.name, hosts))))


def set_observed(state: State, command: commands.SetObserved) -> Applied:
    """Record the address from which a server sends. No operator did this, so it is not audited."""
    old = _existing(state, command.name, command.mesh_key)
    if old.observed == command.address:
        return Applied(subjects=0)
    return Applied((replace(old, observed=command.address),))


def _existing(state: State, name: str, mesh_key: bytes) -> Server:
    server = state.servers.get(name)
    if server is None or server.mesh_key != mesh_key:
        raise RefusedError(Reason.UNKNOWN_SERVER, name)
    return server


def remove_server(state: State, command: commands.RemoveServer) -> Applied:
    """Remove a server, unless it is the last one."""
    if command.name not in state.servers:
        raise RefusedError(Reason.UNKNOWN_SERVER, command.name)
    if len(state.servers) == 1:
        raise RefusedError(Reason.INVALID, "the last server cannot be removed")
    audit_rows = record(state, command.origin, ("remove server", command.name, ""))
    return Applied((tombstone(state.servers[command.name]), *audit_rows))


def check_servers(servers: Collection[Server]) -> None:
    """Raise RefusedError if there are too many servers, or if two share a value."""
    if len(servers) > MAX_SERVERS:
        raise RefusedError(Reason.LIMIT, f"more than {MAX_SERVERS} servers")
    for field in ("name", "mesh_key", "control_key", "mesh_address", "control_address"):
        if len({getattr(server, field) for server in servers}) != len(servers):
            raise RefusedError(Reason.INVALID, f"two servers with one {field}")
