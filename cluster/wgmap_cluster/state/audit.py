"""The audit trail: numbered rows that record operators' actions and cloned hosts."""

from collections.abc import Iterator
from itertools import islice
from typing import TypeAlias

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Note, Origin
from wgmap_cluster.state.rows import Audit, Cluster, Row, tombstone
from wgmap_cluster.state.state import State

MAX_ROWS = 50_000  # about 10 MB; it affects the state, so all servers need the same value
CLONED = "cloned"  # the action recorded when an agent reports that two hosts have its keys
# A clone is shown for this long after its report. A clone that remains is detected at each renewal
# (300 s), and recorded again.
CLONE_SHOWN_S = 900.0
CLONE_SEARCH_ROWS = 1000  # only the newest rows are searched for clones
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
    for number, entry in enumerate(entries, last + 1):
        yield Audit(number, cluster.clock, origin.wall, origin.server, origin.operator, *entry)
    excess = len(state.audit) + len(entries) - MAX_ROWS
    if excess > 0 and state.audit:
        # The instance with the most rows loses its oldest, so no tenant can erase another's trail.
        longest = max(state.audit_numbers.values(), key=lambda trail: (len(trail), -trail[0]))
        yield from (tombstone(state.audit[number]) for number in islice(longest, excess))
    yield replace(cluster, last_audit=last + len(entries))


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
