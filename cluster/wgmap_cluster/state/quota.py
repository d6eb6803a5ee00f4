"""The limits of an instance's size: its number of peers, and the ``footprint`` of its rows.

No rule checks the footprint. ``machine.decide`` passes the rows of every command to ``check``.
"""

from collections.abc import Iterable, Iterator
from copy import copy

from wgmap_cluster.state.commands import Reason, RefusedError
from wgmap_cluster.state.footprint import Footprint, PricedRow
from wgmap_cluster.state.rows import Instance, Row, Tombstone, table_of
from wgmap_cluster.state.state import State

# The default limits of each instance but 0.
INSTANCE_PEERS = 1000
# Its audit trail and its room in the responder take as much again (``test_tenant_memory.py``). The
# sum is a tenth of the smallest server in docs/requirements.md.
INSTANCE_BYTES = 100_000_000
BYTES_PER_PEER = INSTANCE_BYTES // INSTANCE_PEERS


def peer_limit(instance: Instance) -> int | None:
    """Return how many peers an instance may have, or None if there is no limit."""
    return instance.max_peers or (INSTANCE_PEERS if instance.number else None)


def byte_limit(instance: Instance) -> int | None:
    """Return the largest footprint that an instance may have, or None if there is no limit."""
    default = max(INSTANCE_BYTES, BYTES_PER_PEER * instance.max_peers)
    return instance.max_bytes or (default if instance.number else None)


def scale(state: State, number: int) -> float:
    """Return the factor by which a tenant's shares exceed the default ones: at least 1."""
    instance = state.instance(number)
    limit = byte_limit(instance) if instance else None
    return max(1.0, (limit or 0) / INSTANCE_BYTES)


def check(state: State, rows: Iterable[Row]) -> None:
    """Raise RefusedError if changed rows make a footprint grow, and leave it above its limit."""
    after: dict[int, Footprint] = {}
    for row, delta in _differences(state, rows):
        if row.instance not in after:
            after[row.instance] = copy(state.footprint(row.instance))
        after[row.instance].count(row, delta)
    for number, footprint in after.items():
        instance = state.instance(number)
        if instance is None or footprint.size <= state.footprint(number).size:
            continue
        limit = byte_limit(instance)
        if limit is not None and footprint.size > limit:
            detail = (
                f"instance {instance.label} is limited to {limit:,} bytes of a server's memory;"
                " delete peers, prefixes or tags, or have its --max-bytes raised"
            )
            raise RefusedError(Reason.LIMIT, detail)


def _differences(state: State, rows: Iterable[Row]) -> Iterator[tuple[PricedRow, int]]:
    """Yield the rows that go with -1, and those that come with 1. Of one key, the last counts."""
    last = {
        (row.table if isinstance(row, Tombstone) else table_of(type(row)), row.key): row
        for row in rows
    }
    for (table, key), new in last.items():
        if isinstance(old := state.tables[table].get(key), PricedRow):
            yield old, -1
        if isinstance(new, PricedRow):
            yield new, 1
