"""Limit garbage collection pauses by freezing long-lived objects.

A full collection over 100,000 peers stops the process for 0.3 s, and the interpreter would start
one every minute or two. Here only new objects are examined, and the survivors are frozen
(``gc.freeze``). Reference counting still frees frozen objects, such as rows.
"""

import asyncio
import ctypes
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import NoReturn

from wgmap.clock import now

INTERVAL_S = 10.0
POLL_INTERVAL_S = 0.05  # between two checks of the number of new objects
# A full collection needs this much growth since the last one. The interpreter has the same rule.
FULL_GROWTH = 1.25
M_MMAP_THRESHOLD = -3  # of mallopt(3)
LARGE_BYTES = 1 << 20  # larger blocks are returned to the system when they are freed


@contextmanager
def importing() -> Iterator[None]:
    """Disable garbage collection while a daemon imports its modules, then freeze their objects.

    Modules never become garbage, and examining them again and again takes a quarter of a start.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


async def collect(
    every_s: float = INTERVAL_S, full_every: int = 0, max_new: int | None = None
) -> NoReturn:
    """Run garbage collection in place of the interpreter's automatic one, until cancelled.

    New objects are collected every ``every_s`` seconds, and also as soon as there are more than
    ``max_new``: each takes a microsecond, and filling a table creates all of them in one second.

    Only a full collection, with its long pause, frees cycles that died after they were frozen. It
    is considered after every ``full_every``-th interval (0: never), and takes place if the number
    of objects has grown by FULL_GROWTH. So a process whose size is steady never pauses.
    """
    gc.collect()
    gc.freeze()
    gc.disable()
    baseline: int | None = None  # It is taken late, because the process first fills its tables.
    try:
        for interval in count(1):
            await _wait(every_s, max_new)
            _collect_new()
            if full_every and interval % full_every == 0:
                baseline = _collect_all_if_grown(baseline)
    finally:
        gc.enable()
    raise AssertionError("count() never ends")


async def trim() -> None:
    """Make glibc return freed memory to the system periodically, until cancelled.

    By default it keeps free memory between blocks in use: 13 MB after an agent has set up 10,000
    tunnels. Returns at once if the C library has no malloc_trim(3).
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "malloc_trim"):
        return
    # Otherwise the threshold rises to the size of an interface dump, and each thread keeps a few.
    libc.mallopt(M_MMAP_THRESHOLD, LARGE_BYTES)
    while True:
        await asyncio.sleep(INTERVAL_S)
        libc.malloc_trim(0)


async def _wait(every_s: float, max_new: int | None) -> None:
    """Sleep for one interval, but collect garbage whenever there are too many new objects."""
    if max_new is None:
        await asyncio.sleep(every_s)
        return
    deadline = now() + every_s
    while (remaining_s := deadline - now()) > 0:
        await asyncio.sleep(min(remaining_s, POLL_INTERVAL_S))
        if gc.get_count()[0] > max_new:
            _collect_new()


def _collect_all_if_grown(baseline: int | None) -> int:
    """Run a full garbage collection if the heap has grown to FULL_GROWTH times ``baseline``.

    Returns the baseline for the next call, as a number of allocated memory blocks.
    """
    blocks = sys.getallocatedblocks()
    if baseline is None:
        return blocks
    if blocks < FULL_GROWTH * baseline:
        return min(baseline, blocks)
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    return sys.getallocatedblocks()


def _collect_new() -> None:
    # A full collection would untrack dicts of plain values. The next insertion tracks such a dict
    # as a new object, so every collection would walk the largest tables (15 ms at 100,000 peers).
    gc.collect(0)
    gc.freeze()
