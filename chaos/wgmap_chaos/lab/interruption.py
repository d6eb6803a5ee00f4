"""Signals that would end a command become errors, so that what it made is undone.

The handler only takes note; the error is raised where the work calls ``check``. An exception out
of a handler could come between any two instructions: between ``subprocess`` taking a lock and the
``try`` that gives it back, after which the command hangs, or in a ``__del__``, which drops it.
What takes a lab away never calls ``check``, so no signal leaves it half done.
"""

import asyncio
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, TypeVar

from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.waiting import POLL_S

T = TypeVar("T")
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_received: set[signal.Signals] = set()


def _note(number: int, _frame: FrameType | None) -> None:
    _received.add(signal.Signals(number))


@contextmanager
def interruptible() -> Iterator[None]:
    """Keep the signals that come meanwhile for ``check``, until the outermost such block ends."""
    old = {number: signal.signal(number, _note) for number in SIGNALS}
    try:
        yield
    finally:
        for number, handler in old.items():
            signal.signal(number, handler)
        if _note not in old.values():
            _received.clear()


def check() -> None:
    """Raise LabError if a signal has come; any thread may call it."""
    for number in SIGNALS:
        if number in _received:
            raise LabError(f"interrupted by {number.name}")


def run(work: Coroutine[Any, Any, T]) -> T:
    """Run on a loop of its own; a signal cancels the work, once, and then raises LabError."""
    with interruptible():
        return asyncio.run(_cancelled_by_signals(work))


async def _cancelled_by_signals(work: Coroutine[Any, Any, T]) -> T:
    task = asyncio.create_task(work)
    while not (task.done() or _received):
        await asyncio.wait([task], timeout=POLL_S)
    task.cancel()
    try:
        return await task
    except asyncio.CancelledError:
        check()
        raise
