"""Poll for a condition until a deadline, in blocking or in asynchronous code."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from wgmap import clock
from wgmap_chaos.lab.errors import LabError, StuckError

T = TypeVar("T")
SCALE_VARIABLE = "WGMAP_TIME_SCALE"  # multiplies every deadline; 10 suits an emulator
POLL_S = 0.05
ASYNC_POLL_S = 0.02
MAX_POLL_S = 0.5
# The one limit of a chaos run. It means "stuck", never "slow".
# On a busy machine a server was seen to take 14 s to start, and 61 s including its catch-up.
STUCK_S = 120.0


def time_scale() -> float:
    """Return the factor in WGMAP_TIME_SCALE (default 1); raises LabError if it is invalid."""
    text = os.environ.get(SCALE_VARIABLE, "1")
    try:
        scale = float(text)
    except ValueError:
        scale = 0.0
    if not 0 < scale <= 1000:
        raise LabError(f"{SCALE_VARIABLE} must be a number from 0 to 1000, not {text!r}")
    return scale


class Deadline:
    """A point in time by which a whole sequence of waits must have finished."""

    def __init__(self, seconds: float, *, may_shrink: bool = True) -> None:
        """Start now; ``seconds`` is multiplied by the time scale.

        Tests provoke timeouts with a scale below 1. Cleanup passes ``may_shrink=False`` so that it
        still gets its full time then.
        """
        scale = time_scale()
        self._limit = seconds * (scale if may_shrink else max(1.0, scale))
        self._is_expired = False
        self.restart()

    def restart(self) -> None:
        """Reset the timeout to its full length, after progress. This does not undo ``expire``."""
        self._end = clock.now() + self._limit

    @property
    def remaining(self) -> float:
        """Seconds left, never below 0."""
        return 0.0 if self._is_expired else max(0.0, self._end - clock.now())

    def expire(self) -> None:
        """End all waits, including those in other threads."""
        self._is_expired = True

    def wait(
        self, condition: Callable[[], T | None], describe: Callable[[], str], poll_s: float = POLL_S
    ) -> T:
        """Call ``condition`` every ``poll_s`` and return its first true result.

        At the deadline, raises StuckError with ``describe()``, which names the awaited event.
        """
        while not (result := condition()):
            if not self.remaining:
                raise StuckError(f"not within {self._limit:.0f} s: {describe()}")
            time.sleep(poll_s)
        return result


async def until(
    condition: Callable[[], Awaitable[T | None]], event: str, timeout_s: float = STUCK_S
) -> T:
    """Return the first true result of ``condition``; raises StuckError, which names ``event``."""
    deadline = Deadline(timeout_s)
    begun = clock.now()
    while not (result := await condition()):
        if not deadline.remaining:
            raise StuckError(f"not within {timeout_s:.0f} s: {event}")
        # A long wait polls less often, and leaves the CPU to the daemons that it waits for.
        await asyncio.sleep(min(ASYNC_POLL_S + (clock.now() - begun) / 10, MAX_POLL_S))
    return result


async def until_true(condition: Callable[[], bool], event: str, timeout_s: float = STUCK_S) -> None:
    """Like ``until``, for a plain function that is cheap enough to call on the event loop."""

    async def evaluate() -> bool:
        return condition()

    await until(evaluate, event, timeout_s)
