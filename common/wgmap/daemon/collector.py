"""Cyclic garbage of a process with large tables: only what is new is looked at.

A collection that walks a hundred thousand peers stops everything for 0.3 s, and the interpreter
would start one every minute or two. What has lived until the next look here is taken out of its
sight (``gc.freeze``); what is freed by its last reference, as rows are, is freed all the same.
"""

import asyncio
import ctypes
import gc
from itertools import count
from typing import NoReturn

from wgmap.clock import now

EVERY_S = 10.0
POLL_INTERVAL_S = 0.05  # how often it is looked whether much is new
M_MMAP_THRESHOLD = -3  # of mallopt(3)
LARGE_BYTES = 1 << 20  # larger blocks are returned to the system when they are freed


async def collect(
    every_s: float = EVERY_S, full_every: int = 0, max_new: int | None = None
) -> NoReturn:
    """Collect what is new every so often, in the interpreter's place, until cancelled.

    With ``max_new`` also as soon as so many more objects are there than at the last look: it takes
    a microsecond for each that is new, and a table that is filled has them all in one second. Each
    ``full_every``-th ``every_s`` (0: never) all is looked at, for cycles that were alive at a look
    and died later; that is the pause that is saved otherwise.
    """
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        for turn in count(1):
            await _turn(every_s, max_new)
            if full_every and turn % full_every == 0:
                gc.unfreeze()
                gc.collect()
            _look()
    finally:
        gc.enable()
    raise AssertionError("there is always another turn")


async def trim() -> None:
    """Have glibc return freed memory to the system every so often, until cancelled.

    By itself it keeps what lies between blocks in use: 13 MB after an agent has set up 10,000
    tunnels. Returns at once with a C library that has no malloc_trim(3).
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "malloc_trim"):
        return
    # Else the threshold rises to the size of a device's dump, and each thread keeps a few of them.
    libc.mallopt(M_MMAP_THRESHOLD, LARGE_BYTES)
    while True:
        await asyncio.sleep(EVERY_S)
        libc.malloc_trim(0)


async def _turn(every_s: float, max_new: int | None) -> None:
    if max_new is None:
        await asyncio.sleep(every_s)
        return
    end = now() + every_s
    while (left := end - now()) > 0:
        await asyncio.sleep(min(left, POLL_INTERVAL_S))
        if gc.get_count()[0] > max_new:
            _look()


def _look() -> None:
    # Not a full collection: that untracks a dict of plain values, the next insertion tracks it as
    # a new object, and so every look would walk the largest tables (15 ms at 100,000 peers).
    gc.collect(0)
    gc.freeze()
