"""Batch limits that keep one busy socket from starving the event loop's other work."""

import asyncio
from collections.abc import Callable, Iterator
from time import thread_time
from typing import Protocol, TypeVar

MAX_ITEMS = 64  # packets or messages
# A count alone is no limit: a peer decides the size of the notifications about it, and the largest
# cost as much as a hundred packets. CPU time does not depend on the host's other load.
MAX_CPU_S = 0.01
MAX_PAUSE_S = 0.25  # caps a pause: a batch seems very long if the process is suspended meanwhile
T = TypeVar("T")


def read_batch(receive: Callable[[], T | None]) -> Iterator[T]:
    """Yield items from ``receive`` until it returns None, or a count or CPU time limit is reached.

    The CPU time includes the caller's work on the items. The first item is always read.
    """
    end = thread_time() + MAX_CPU_S
    for _ in range(MAX_ITEMS):
        item = receive()
        if item is None:
            return
        yield item
        if thread_time() >= end:
            return


class Source(Protocol):
    """A socket or device that the event loop can watch."""

    def fileno(self) -> int:
        """Return the file descriptor."""


class Readers:
    """Calls a reader for each source with input, but leaves half of the time to an urgent task.

    In each iteration of the event loop a busy source gets a whole batch, but a task gets only one
    step. A task of a hundred short steps would wait for a hundred batches. So while it is running,
    all sources pause after each iteration, for as long as their batches took.
    """

    def __init__(self, is_task_at_work: Callable[[], bool]) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_task_at_work = is_task_at_work
        self._reads: dict[Source, Callable[[], None]] = {}
        self._first_batch_at: float | None = None  # of this iteration, if a pause follows it

    def add(self, source: Source, read: Callable[[], None]) -> None:
        """Watch a socket or device, and call ``read`` to handle a batch whenever it has input."""
        self._reads[source] = read
        self._loop.add_reader(source, self._on_input, read)

    def remove(self, source: Source) -> None:
        """Stop watching a socket or device for input, even while reading is paused."""
        del self._reads[source]
        self._loop.remove_reader(source)

    def close(self) -> None:
        """Stop watching all sockets and devices for input."""
        for source in tuple(self._reads):
            self.remove(source)

    def _on_input(self, read: Callable[[], None]) -> None:
        if self._first_batch_at is None and self._is_task_at_work():
            self._first_batch_at = self._loop.time()
            self._loop.call_soon(self._pause)  # The other sources get their batch first.
        read()

    def _pause(self) -> None:
        assert self._first_batch_at is not None
        pause_s = min(self._loop.time() - self._first_batch_at, MAX_PAUSE_S)
        self._first_batch_at = None
        for source in self._reads:
            self._loop.remove_reader(source)
        self._loop.call_later(pause_s, self._resume)

    def _resume(self) -> None:
        for source, read in self._reads.items():
            self._loop.add_reader(source, self._on_input, read)
