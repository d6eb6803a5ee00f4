"""Rules for the table of map servers, from which the mesh and control tunnels are configured."""

from collections.abc import Collection
from hashlib import sha256

from msgspec.structs import replace

from wgmap.identifiers import PackedPrefix
from wgmap_cluster.state import cluster_keys, commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import MAX_SERVERS, Applied, Reason, RefusedError
from wgmap_cluster.state.invitations import require_open
from wgmap_cluster.state.key_owners import owners_of_key
from wgmap_cluster.state.rows import Server, tombstone
from wgmap_cluster.state.state import State

MESH_NETWORK = bytes.fromhex("fd77 676d 6d65 0000")  # the upper half of all mesh addresses
_MAX_NUMBER_DIGITS = 4


def addresses(control_prefix: PackedPrefix, name: str) -> tuple[bytes, bytes]:
    """Return the mesh address and the control address of the server ``name``.

    They depend only on the name, so a server keeps them when it is replaced or restored. They end
    in a hash of the name, except that the usual names get short ones: ms3 ends in ``::3``.
    """
    digits = name.removeprefix("ms")
    is_number = (
        digits.isdigit() and not digits.startswith("0") and len(digits) <= _MAX_NUMBER_DIGITS
    )
    if digits != name and is_number:
        interface_id = int(digits).to_bytes(8)
    else:
        interface_id = sha256(f"server {name}".encode()).digest()[:8]
    return MESH_NETWORK + interface_id, control_prefix[1:9] + interface_id


def join_server(state: State, command: commands.JoinServer) -> Applied:
    """Add a server with its invitation. If it has joined with these keys, nothing changes."""
    invitation = state.invitations.get(command.invitation)
    if invitation is None or not invitation.for_server:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    name = invitation.name
    known = state.servers.get(name)
    is_same = known and (known.mesh_key, known.control_key) == (
        command.mesh_key,
        command.control_key,
    )
    if known and is_same and invitation.joined and not known.retiring:
        return Applied(subjects=0)
    require_open(state, invitation, command.wall_s)
    if known:
        raise RefusedError(Reason.NAME_TAKEN, f"{name} is a server already")
    if any(bool(other.mesh_port) != bool(command.mesh_port) for other in state.servers.values()):
        engine = "etcd" if command.mesh_port else "the embedded log"
        raise RefusedError(Reason.OTHER_ENGINE, f"it uses {engine}")
    mesh_address, control_address = addresses(state.cluster.control_prefix, name)
    new = Server(
        name=name,
        mesh_key=command.mesh_key,
        control_key=command.control_key,
        endpoints=command.endpoints,
        mesh_port=command.mesh_port,
        mesh_address=mesh_address,
        control_address=control_address,
    )
    _check_key_is_free(state, new.control_key)
    _check_key_is_free(state, new.mesh_key)
    check_servers((*state.servers.values(), new))
    if number := state.addresses.get(new.control_address):
        raise RefusedError(Reason.ADDRESS_TAKEN, f"by peer {state.peers[number].name}")
    hosts = " ".join(endpoint.host for endpoint in new.endpoints)
    audit_rows = record(state, command.origin, ("add server", name, hosts))
    return Applied((new, replace(invitation, joined=1, last=name), *audit_rows))


def _check_key_is_free(state: State, key: bytes) -> None:
    """Raise RefusedError if a joining server's key belongs to another server or to a peer."""
    owner = next(owners_of_key(state, key), None)
    key_files = "the *.key files in this machine's state directory"
    if isinstance(owner, Server):
        raise RefusedError(Reason.KEY_TAKEN, f"by server {owner.name}; delete {key_files}")
    if owner is not None:
        peer = f"{owner.spec.kind} {owner.name} of tenant {state.tenant_label(owner.tenant)}"
        raise RefusedError(Reason.KEY_TAKEN, f"by {peer}; delete that peer, or {key_files}")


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


def retire_server(state: State, command: commands.RetireServer) -> Applied:
    """Mark a map server for removal, unless it is the last one that is not retiring."""
    server = state.servers.get(command.name)
    if server is None:
        raise RefusedError(Reason.UNKNOWN_SERVER, command.name)
    if server.retiring:
        return Applied(subjects=0)
    if sum(not other.retiring for other in state.servers.values()) == 1:
        raise RefusedError(Reason.INVALID, "the last server cannot be removed")
    audit_rows = record(state, command.origin, ("retire server", server.name, ""))
    return Applied((replace(server, retiring=True), *audit_rows))


def remove_server(state: State, command: commands.RemoveServer) -> Applied:
    """Delete a server only if it is retiring, so a late retry spares a successor of that name."""
    server = state.servers.get(command.name)
    if server is None or not server.retiring:
        raise RefusedError(Reason.UNKNOWN_SERVER, command.name)
    audit_rows = record(state, command.origin, ("remove server", server.name, ""))
    return Applied((tombstone(server), *cluster_keys.retire(state), *audit_rows))


def check_servers(servers: Collection[Server]) -> None:
    """Raise RefusedError if there are too many servers, or two share a name, key or address."""
    if len(servers) > MAX_SERVERS:
        raise RefusedError(Reason.LIMIT, f"more than {MAX_SERVERS} servers")
    for field in ("name", "mesh_key", "control_key", "mesh_address", "control_address"):
        if len({getattr(server, field) for server in servers}) != len(servers):
            raise RefusedError(Reason.INVALID, f"two servers with one {field}")
