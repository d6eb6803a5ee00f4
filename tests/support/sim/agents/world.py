"""Simulated time. Two runs with the same seed do exactly the same."""

import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any, TypeVarTuple

EPOCH = 1_700_000_000.0  # the wall time, in seconds since 1970, at simulated time 0
LOG_LINES = 200
Arguments = TypeVarTuple("Arguments")


class World:
    """A clock, a queue of scheduled calls, a source of randomness and a log."""

    def __init__(self, seed: int = 0) -> None:
        self.now = 0.0  # seconds
        self.rng = random.Random(seed)
        self.serial_numbers = itertools.count(1)  # for packets and sessions
        self._calls: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = itertools.count()  # Calls that are due at the same time keep their order.
        self._log = deque[tuple[float, tuple[object, ...]]](maxlen=LOG_LINES)

    @property
    def wall_time(self) -> float:
        """Seconds since 1970."""
        return EPOCH + self.now

    def at(
        self, time: float, function: Callable[[*Arguments], object], *arguments: *Arguments
    ) -> None:
        """Call a function at a time, or at once if that has passed."""
        heapq.heappush(self._calls, (max(time, self.now), next(self._order), function, arguments))

    def after(
        self, seconds: float, function: Callable[[*Arguments], object], *arguments: *Arguments
    ) -> None:
        """Call a function after a delay."""
        self.at(self.now + seconds, function, *arguments)

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Run for some time, or until a condition is true; return whether it became true."""
        end = self.now + seconds
        while not until():
            if not self._calls or self._calls[0][0] > end:
                self.now = end
                return bool(until())
            self.now, _, function, arguments = heapq.heappop(self._calls)
            function(*arguments)
        return True

    def log(self, *words: object) -> None:
        """Add a line to the log. It is formatted only if a test fails."""
        self._log.append((self.now, words))

    def format_log(self) -> str:
        """Return the last lines of the log."""
        return "".join(
            f"\n{time * 1e3:10.1f} ms  {' '.join(map(str, words))}" for time, words in self._log
        )


class Timer:
    """A timer that can be moved and cancelled."""

    def __init__(self, world: World, callback: Callable[[], object]) -> None:
        self._world = world
        self._callback = callback
        self._due = inf
        self._wakeup = inf  # Postponing the timer keeps this entry in the world's queue.

    @property
    def is_running(self) -> bool:
        return self._due < inf

    def start(self, seconds: float) -> None:
        """Set the timer to expire after a delay, replacing its former time."""
        self.set(self._world.now + seconds)

    def set(self, due: float) -> None:
        """Set the timer to expire at a time; never if that is infinite."""
        self._due = due
        if due < self._wakeup:
            self._wakeup = due
            self._world.at(due, self._on_wakeup, due)

    def cancel(self) -> None:
        self._due = inf

    def _on_wakeup(self, wakeup: float) -> None:
        if wakeup != self._wakeup:
            return
        self._wakeup = inf
        if self._due > self._world.now:
            self.set(self._due)
        else:
            self._due = inf
            self._callback()
