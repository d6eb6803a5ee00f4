"""The trail of what operators did, and of cloned hosts: numbered rows, the oldest go."""

from collections.abc import Iterator

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Note, Origin
from wgmap_cluster.state.rows import Audit, Cluster, Row, tombstone
from wgmap_cluster.state.state import State

MAX_ROWS = 50_000  # some 10 MB; the oldest goes. Part of the state: the same everywhere
CLONED = "cloned"  # the action of rows about a peer whose keys two hosts have: an agent says so
SHOWN_S = 900.0  # clones that continue are found at each renewal, every 300 s: noted again by then
LOOKED_AT = 1000  # rows, for clones


def record(
    state: State, origin: Origin, *entries: tuple[str, str, str], cluster: Cluster | None = None
) -> Iterator[Row]:
    """Yield the rows that note (action, subject, detail) of what an operator did.

    ``cluster``: its row, where the same command changes it.
    """
    cluster = cluster or state.cluster
    last = cluster.last_audit
    for number, entry in enumerate(entries, last + 1):
        yield Audit(number, cluster.clock, origin.wall, origin.server, origin.operator, *entry)
        if (oldest := state.audit.get(number - MAX_ROWS)) is not None:
            yield tombstone(oldest)
    yield replace(cluster, last_audit=last + len(entries))


def note(state: State, command: Note) -> Applied:
    """Note what an operator did that changes nothing."""
    entry = command.action, command.subject, command.detail
    return Applied(tuple(record(state, command.origin, entry)))


def clones(state: State, within_s: float = SHOWN_S) -> dict[str, str]:
    """Return the clones noted lately, by the replicated clock: name of a peer -> its two hosts."""
    last, since = state.cluster.last_audit, state.cluster.clock - within_s
    rows = (state.audit.get(number) for number in range(last - LOOKED_AT + 1, last + 1))
    recent = (row for row in rows if row and row.clock > since)
    return {row.subject: row.detail for row in recent if row.action == CLONED}
