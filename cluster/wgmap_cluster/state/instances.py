"""Rules for instances, the virtual networks of a cluster."""

from hashlib import sha256

import msgspec

from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.prefixes import problem, text
from wgmap_cluster.state.rows import Instance, tombstone
from wgmap_cluster.state.state import State

MAX_INSTANCES = 4096  # with settings of their own
_ETAG_BYTES = 6  # so that a JavaScript number holds the value exactly


def tag(row: Instance) -> int:
    """Return the ETag of an instance: a hash of its settings."""
    values: tuple[object, ...] = row.overlay, row.max_mappings, row.early_packets
    if row.pool:
        values += (row.pool,)
    digest = sha256(msgspec.msgpack.encode(values)).digest()
    return int.from_bytes(digest[:_ETAG_BYTES])


def set_instance(state: State, command: commands.SetInstance) -> Applied:
    """Change the settings of an instance. An instance with only defaults has no row."""
    number = command.instance
    default = Instance(number)
    old = state.instances.get(number, default)
    if command.if_match not in {None, tag(old)}:
        raise RefusedError(Reason.CHANGED, f"instance {number} is at tag {tag(old)}")
    reserved = tuple(state.reserved())
    for prefix in (*(command.overlay or ()), *(command.pool or ())):
        if reason := problem(prefix, reserved):
            raise RefusedError(Reason.PREFIX_RESERVED, reason)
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
    limit = new.max_mappings or "default"
    early = "on" if new.early_packets else "off"
    detail = f"overlay {overlay}, most mappings {limit}, early packets {early}"
    if new.pool:
        detail += f", pool {' '.join(map(text, new.pool))}"
    audit_rows = record(state, command.origin, ("set instance", str(number), detail))
    return Applied((tombstone(old) if new == default else new, *audit_rows))
