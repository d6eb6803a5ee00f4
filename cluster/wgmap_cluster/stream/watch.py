"""Watch the state machine from within its process. Each watcher reads at its own pace."""

import asyncio
from collections.abc import AsyncIterator

from wgmap_cluster.state.machine import ChangeSet, Machine
from wgmap_cluster.state.rows import Row, filter_rows

BATCH_ROWS = 256


async def follow(
    machine: Machine, *kinds: type[Row], index: int = -1
) -> AsyncIterator[ChangeSet | None]:
    """Yield the changes after ``index``: per entry, or in batches if filtered by row ``kinds``.

    None tells the watcher to read the whole state. It comes first unless ``index`` is given, and
    again whenever a snapshot replaces the state or the watcher falls behind the retained changes.
    """
    state = machine.state
    changes = machine.changes
    max_rows = BATCH_ROWS if kinds else 1
    while True:
        change = changes.since(index, max_rows) if machine.state is state else None
        state = machine.state
        index = changes.index if change is None else change.index
        if change and kinds:
            change = ChangeSet(index, filter_rows(change.rows, kinds))
        if change is None or change.rows:
            yield change
        elif index >= changes.index:
            changed = asyncio.Event()
            changes.once(changed.set)
            await changed.wait()
