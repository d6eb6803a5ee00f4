"""Turn SIGINT, SIGTERM and SIGHUP into LabError, so that a command can undo its work.

The handler only records the signal, and ``check`` raises the error. An exception from the handler
itself could strike between any two instructions: after ``subprocess`` takes a lock and before the
``try`` that releases it, which hangs the command, or in a ``__del__``, which swallows it. Cleanup
code never calls ``check``, so no signal can leave it half done.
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


def _on_signal(number: int, _frame: FrameType | None) -> None:
    _received.add(signal.Signals(number))


@contextmanager
def interruptible() -> Iterator[None]:
    """Record signals for ``check`` until the outermost such block ends."""
    old = {number: signal.signal(number, _on_signal) for number in SIGNALS}
    try:
        yield
    finally:
        for number, handler in old.items():
            signal.signal(number, handler)
        if _on_signal not in old.values():
            _received.clear()


def check() -> None:
    """Raise LabError if a signal has come; any thread may call it."""
    for number in SIGNALS:
        if number in _received:
            raise LabError(f"interrupted by {number.name}")


def run(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new event loop; a signal cancels it once, and raises LabError."""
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
