"""Decisions about the cluster itself: its beginning, its servers, its virtual networks."""

from collections.abc import Collection
from hashlib import sha256

import msgspec

from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import MAX_SERVERS, Applied, Reason, RefusedError
from wgmap_cluster.state.prefixes import problem, text
from wgmap_cluster.state.rows import Cluster, Instance, Server, tombstone
from wgmap_cluster.state.state import State

MAX_INSTANCES = 4096  # with values of their own
_TAG_BYTES = 6  # what a JavaScript number holds whole


def bootstrap(state: State, command: commands.Bootstrap) -> Applied:
    """Found the cluster."""
    if state.cluster.id:
        raise RefusedError(Reason.NOT_EMPTY)
    if len(command.control_prefix) != 17 or command.control_prefix[0] != 64:
        detail = f"the control prefix must be a /64, not {text(command.control_prefix)}"
        raise RefusedError(Reason.INVALID, detail)
    _check_servers(command.servers)
    cluster = Cluster(command.cluster_id, command.control_prefix, command.overlay)
    entry = "bootstrap", command.cluster_id.hex(), " ".join(map(text, command.overlay))
    noted = record(state, command.origin, entry, cluster=cluster)
    return Applied((*command.servers, *noted))


def set_server(state: State, command: commands.SetServer) -> Applied:
    """Add a server or change its keys and addresses."""
    new = command.server
    if state.servers.get(new.name) == new:
        return Applied(subjects=0)
    _check_servers({**state.servers, new.name: new}.values())
    for reason, owner in (
        (Reason.ADDRESS_TAKEN, state.addresses.get(new.control_address)),
        (Reason.KEY_TAKEN, state.keys.get(new.control_key) or state.keys.get(new.mesh_key)),
    ):
        if owner is not None:
            raise RefusedError(reason, f"by peer {state.peers[owner].name}")
    noted = record(state, command.origin, ("set server", new.name, ""))
    return Applied((new, *noted))


def remove_server(state: State, command: commands.RemoveServer) -> Applied:
    """Take a server out of the set."""
    if command.name not in state.servers:
        raise RefusedError(Reason.UNKNOWN_SERVER, command.name)
    if len(state.servers) == 1:
        raise RefusedError(Reason.INVALID, "the last server cannot be removed")
    noted = record(state, command.origin, ("remove server", command.name, ""))
    return Applied((tombstone(state.servers[command.name]), *noted))


def _check_servers(servers: Collection[Server]) -> None:
    if len(servers) > MAX_SERVERS:
        raise RefusedError(Reason.LIMIT, f"more than {MAX_SERVERS} servers")
    for field in ("name", "mesh_key", "control_key", "mesh_address", "control_address"):
        if len({getattr(one, field) for one in servers}) != len(servers):
            raise RefusedError(Reason.INVALID, f"two servers with one {field}")


def tag(row: Instance) -> int:
    """Return a number that stands for the values of an instance: other values have another one."""
    values: tuple[object, ...] = row.overlay, row.max_mappings, row.early_packets
    if row.pool:
        values += (row.pool,)
    digest = sha256(msgspec.msgpack.encode(values)).digest()
    return int.from_bytes(digest[:_TAG_BYTES])


def set_instance(state: State, command: commands.SetInstance) -> Applied:
    """Set the values of an instance; one that has only defaults needs no row."""
    number, default = command.instance, Instance(command.instance)
    old = state.instances.get(number, default)
    if command.if_match not in {None, tag(old)}:
        raise RefusedError(Reason.CHANGED, f"instance {number} is at tag {tag(old)}")
    reserved = tuple(state.reserved())
    for prefix in (*(command.overlay or ()), *(command.pool or ())):
        if why := problem(prefix, reserved):
            raise RefusedError(Reason.PREFIX_RESERVED, why)
    new = Instance(
        number,
        old.overlay if command.overlay is None else tuple(sorted(set(command.overlay))),
        old.max_mappings if command.max_mappings is None else command.max_mappings,
        old.early_packets if command.early_packets is None else command.early_packets,
        old.pool if command.pool is None else tuple(sorted(set(command.pool))),
    )
    if new == old:
        return Applied(subjects=0)
    if number not in state.instances and len(state.instances) >= MAX_INSTANCES:
        raise RefusedError(Reason.LIMIT, f"more than {MAX_INSTANCES} instances")
    overlay = " ".join(map(text, new.overlay)) or "of the cluster"
    most, early = new.max_mappings or "default", "on" if new.early_packets else "off"
    detail = f"overlay {overlay}, most mappings {most}, early packets {early}"
    if new.pool:
        detail += f", pool {' '.join(map(text, new.pool))}"
    noted = record(state, command.origin, ("set instance", str(number), detail))
    return Applied((tombstone(old) if new == default else new, *noted))
