"""Limits how long one source of input keeps the event loop from all other work."""

import asyncio
from collections.abc import Callable, Iterator
from time import thread_time
from typing import Protocol, TypeVar

MAX_ITEMS = 64  # packets or messages
# A count alone is no limit: a peer decides the size of the notifications about it, and the largest
# cost as much as a hundred packets. Processor time does not depend on the host's other load.
MAX_PROCESSOR_S = 0.01
MAX_REST_S = 0.25  # A batch takes any time if the process is stopped meanwhile.
T = TypeVar("T")


def read_batch(receive: Callable[[], T | None]) -> Iterator[T]:
    """Yield items until ``receive`` returns None, or the batch reaches a limit.

    The caller's work on the items counts. The first item is always read.
    """
    end = thread_time() + MAX_PROCESSOR_S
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
    """Calls a function whenever its source has input, and leaves a task half of the time.

    In each turn of the event loop a busy source gets a whole batch, but a task gets only one step.
    A task of a hundred short steps would wait for a hundred batches. So while it is at work, all
    sources rest after each turn, for as long as their batches took.
    """

    def __init__(self, is_task_at_work: Callable[[], bool]) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_task_at_work = is_task_at_work
        self._reads: dict[Source, Callable[[], None]] = {}
        self._first_batch_at: float | None = None  # of this turn, if a rest follows it

    def add(self, source: Source, read: Callable[[], None]) -> None:
        """Watch a source. ``read`` handles one batch."""
        self._reads[source] = read
        self._loop.add_reader(source, self._on_input, read)

    def remove(self, source: Source) -> None:
        """Stop watching a source, also during a rest."""
        del self._reads[source]
        self._loop.remove_reader(source)

    def close(self) -> None:
        """Stop watching all sources."""
        for source in tuple(self._reads):
            self.remove(source)

    def _on_input(self, read: Callable[[], None]) -> None:
        if self._first_batch_at is None and self._is_task_at_work():
            self._first_batch_at = self._loop.time()
            self._loop.call_soon(self._rest)  # The other sources get this turn's batch first.
        read()

    def _rest(self) -> None:
        assert self._first_batch_at is not None
        rest_s = min(self._loop.time() - self._first_batch_at, MAX_REST_S)
        self._first_batch_at = None
        for source in self._reads:
            self._loop.remove_reader(source)
        self._loop.call_later(rest_s, self._resume)

    def _resume(self) -> None:
        for source, read in self._reads.items():
            self._loop.add_reader(source, self._on_input, read)
