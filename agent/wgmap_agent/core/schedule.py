"""Timers, exponential backoff, and a dictionary of bounded size."""

import heapq
import itertools
import random
from collections.abc import Callable, Hashable
from typing import TypeAlias, TypeVar

Callback: TypeAlias = Callable[..., object]
Timer: TypeAlias = tuple[Callback, tuple[Hashable, ...]]
Key = TypeVar("Key", bound=Hashable)
Value = TypeVar("Value")
NEVER = float("inf")
MAX_OUTDATED = 64  # entries of the heap, beyond one for each timer; then it is rebuilt
MAX_DOUBLINGS = 20  # of a backoff, so that the number cannot overflow


class Timers:
    """Callbacks that are due at a time. Setting one costs the same however many there are.

    A timer is identified by its callback and arguments, so setting it again moves it. The callback
    gets the current time, then the arguments.
    """

    def __init__(self) -> None:
        self._due: dict[Timer, float] = {}
        self._heap: list[tuple[float, int, Timer]] = []  # It may have outdated entries.
        self._order = itertools.count()  # keeps callbacks from being compared

    def call_at(self, at: float, callback: Callback, *arguments: Hashable) -> None:
        """Set a timer, or move it. The time NEVER cancels it."""
        timer = callback, arguments
        if at == NEVER:
            self._due.pop(timer, None)
        elif self._due.get(timer) != at:
            self._due[timer] = at
            heapq.heappush(self._heap, (at, next(self._order), timer))
            if len(self._heap) > 2 * len(self._due) + MAX_OUTDATED:
                self._heap = [(at, next(self._order), timer) for timer, at in self._due.items()]
                heapq.heapify(self._heap)

    def cancel(self, callback: Callback, *arguments: Hashable) -> None:
        """Cancel a timer, if it is set."""
        self._due.pop((callback, arguments), None)

    def hasten(self, at: float, callback: Callback, *arguments: Hashable) -> None:
        """Move a timer that is set to a later time forward to ``at``."""
        if at < self._due.get((callback, arguments), at):
            self.call_at(at, callback, *arguments)

    def when(self, callback: Callback, *arguments: Hashable) -> float:
        """Return the time of a timer, or NEVER if it is not set."""
        return self._due.get((callback, arguments), NEVER)

    def is_set(self, callback: Callback, *arguments: Hashable) -> bool:
        """Return whether a timer is set."""
        return (callback, arguments) in self._due

    def deadline(self) -> float:
        """Return the time of the first timer, or NEVER."""
        while self._heap and self._due.get(self._heap[0][2]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else NEVER

    def run_next(self, now: float) -> bool:
        """Run the first timer if it is due, and return whether it was."""
        if self.deadline() > now:
            return False
        _, _, timer = heapq.heappop(self._heap)
        del self._due[timer]
        callback, arguments = timer
        callback(now, *arguments)
        return True


class BoundedDict(dict[Key, Value]):
    """A dictionary that evicts the least recently assigned key beyond ``max_size`` entries.

    Only item assignment evicts; ``setdefault`` and ``update`` must not be used.
    """

    def __init__(self, max_size: int) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: Key, value: Value) -> None:
        self.pop(key, None)
        super().__setitem__(key, value)
        if len(self) > self._max_size:
            del self[next(iter(self))]


def backoff(initial_s: float, max_s: float, retries: int, rng: random.Random) -> float:
    """Return a delay in seconds that doubles with each retry, up to ``max_s``.

    A jitter of 10 % keeps the agents of a fleet from retrying in step.
    """
    delay_s: float = min(max_s, initial_s * 2 ** min(retries, MAX_DOUBLINGS))
    return delay_s * rng.uniform(0.9, 1.1)
