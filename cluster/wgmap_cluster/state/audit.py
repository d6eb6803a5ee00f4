"""The audit trail: numbered rows that record operators' actions and cloned hosts."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from typing import TypeAlias

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Note, Origin
from wgmap_cluster.state.rows import Audit, Cluster, Row, tombstone
from wgmap_cluster.state.state import State

MAX_ROWS = 50_000  # about 10 MB; it affects the state, so all servers need the same value
MAX_DETAIL = 500  # characters; a peer's prefixes and tags could take 7 KB
CLONED = "cloned"  # the action recorded when an agent reports that two hosts have its keys
# A clone is shown for this long after its report. A clone that remains is detected at each renewal
# (300 s), and recorded again.
CLONE_SHOWN_S = 900.0
CLONE_SEARCH_ROWS = 1000  # only the newest rows are searched for clones
# The owners of the rows that belong to no existing instance.
_CLUSTER = -1
_DELETED_INSTANCES = -2  # They have one share together, or in time they would crowd out the others.
# The action, the subject and the detail, and the instance unless the whole cluster is concerned.
Entry: TypeAlias = tuple[str, str, str] | tuple[str, str, str, int | None]


def record(
    state: State, origin: Origin, *entries: Entry, cluster: Cluster | None = None
) -> Iterator[Row]:
    """Yield an audit row for each entry, tombstones beyond MAX_ROWS, and the updated cluster row.

    A command that changes the cluster row itself passes its version as ``cluster``.
    """
    cluster = cluster or state.cluster
    last = cluster.last_audit
    added = [
        _shortened(
            Audit(number, cluster.clock, origin.wall, origin.server, origin.operator, *entry)
        )
        for number, entry in enumerate(entries, last + 1)
    ]
    yield from added
    yield from (tombstone(state.audit[number]) for number in _surplus(state, added))
    yield replace(cluster, last_audit=last + len(entries))


def _shortened(row: Audit) -> Audit:
    if len(row.detail) <= MAX_DETAIL:
        return row
    return replace(row, detail=f"{row.detail[:MAX_DETAIL]}...")


def _surplus(state: State, added: list[Audit]) -> Iterator[int]:
    """Yield the numbers of the stored rows that must make room for new ones.

    Each is the oldest of the owner that then has the most, so no tenant can erase another's trail.
    """
    excess = len(state.audit) + len(added) - MAX_ROWS
    if excess <= 0:
        return
    trails = defaultdict[int, list[Collection[int]]](list)
    lengths = Counter(_owner(state, row.instance) for row in added)
    for instance, numbers in state.audit_numbers.items():
        owner = _owner(state, instance)
        trails[owner].append(numbers)
        lengths[owner] += len(numbers)
    longest_first = sorted((-length, owner) for owner, length in lengths.items())  # also a heap
    oldest_first: dict[int, Iterator[int]] = {}
    while excess and longest_first:
        rank, owner = heapq.heappop(longest_first)
        if owner not in oldest_first:
            oldest_first[owner] = iter(heapq.merge(*trails[owner]))
        if (number := next(oldest_first[owner], None)) is not None:
            yield number
            excess -= 1
            heapq.heappush(longest_first, (rank + 1, owner))


def _owner(state: State, instance: int | None) -> int:
    if instance is None:
        return _CLUSTER
    return instance if state.instance(instance) else _DELETED_INSTANCES


def note(state: State, command: Note) -> Applied:
    """Record an event that changes no other row."""
    entry = command.action, command.subject, command.detail, command.instance
    return Applied(tuple(record(state, command.origin, entry)))


def clones(state: State, within_s: float = CLONE_SHOWN_S) -> dict[tuple[int, str], str]:
    """Return the recently reported clones: by instance and name, a description of the two hosts."""
    last = state.cluster.last_audit
    since = state.cluster.clock - within_s
    rows = (state.audit.get(number) for number in range(last - CLONE_SEARCH_ROWS + 1, last + 1))
    recent = (row for row in rows if row and row.clock > since and row.action == CLONED)
    return {(row.instance or 0, row.subject): row.detail for row in recent}
