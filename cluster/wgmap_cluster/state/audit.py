"""The trail of what operators did: numbered rows, the oldest go."""

from collections.abc import Iterator

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Note, Origin
from wgmap_cluster.state.rows import Audit, Cluster, Row, gone
from wgmap_cluster.state.state import State

MAX_ROWS = 50_000  # some 10 MB; the oldest goes. Part of the state: the same everywhere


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
            yield gone(oldest)
    yield replace(cluster, last_audit=last + len(entries))


def note(state: State, command: Note) -> Applied:
    """Note what an operator did that changes nothing."""
    entry = command.action, command.subject, command.detail
    return Applied(tuple(record(state, command.origin, entry)))
