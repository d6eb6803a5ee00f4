"""How the parts of a replica hear of what changed: each reads on where it was, at its own pace."""

import asyncio
from collections.abc import AsyncIterator

from wgmap_cluster.state.machine import ChangeSet, Machine
from wgmap_cluster.state.rows import Row, about

BATCH_ROWS = 256


async def follow(
    machine: Machine, *kinds: type[Row], index: int = -1
) -> AsyncIterator[ChangeSet | None]:
    """Yield what changes after ``index``: each command, or the rows of some ``kinds`` in batches.

    None: look at the whole state. That comes first (but for an index that is known), and whenever
    the state was replaced or more had changed than is kept.
    """
    state, changes, most = machine.state, machine.changes, BATCH_ROWS if kinds else 1
    while True:
        change = changes.since(index, most) if machine.state is state else None
        state = machine.state
        index = changes.index if change is None else change.index
        if change and kinds:
            change = ChangeSet(index, about(change.rows, kinds))
        if change is None or change.rows:
            yield change
        elif index >= changes.index:
            grown = asyncio.Event()
            changes.once(grown.set)
            await grown.wait()
