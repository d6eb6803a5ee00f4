"""Wait for a condition: ``wait_until`` in plain code, ``eventually`` in a coroutine.

The timeout only ends a test that hangs. It is no claim about speed, so tests keep the default.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

T = TypeVar("T")

# An emulated machine sets this factor to extend all timeouts.
TIME_SCALE = float(os.environ.get("WGMAP_TIME_SCALE", "1"))
# On a busy machine a process can take 20 s to start.
TIMEOUT_S = 60.0 * TIME_SCALE
MIN_POLL_S = 0.001
MAX_POLL_S = 0.05


def wait_until(
    condition: Callable[[], T | None], what: str = "", timeout_s: float = TIMEOUT_S
) -> T:
    """Poll ``condition`` and return its first true result.

    Raises AssertionError after the timeout. ``what`` describes the condition in that message.
    """
    intervals = _poll_intervals(what or repr(condition), timeout_s)
    while not (result := condition()):
        time.sleep(next(intervals))
    return result


async def eventually(
    condition: Callable[[], T | None], what: str = "", timeout_s: float = TIMEOUT_S
) -> T:
    """Like ``wait_until``, but other tasks run between the polls."""
    intervals = _poll_intervals(what or repr(condition), timeout_s)
    while not (result := condition()):  # noqa: ASYNC110  # an arbitrary condition has no event
        await asyncio.sleep(next(intervals))
    return result


def _poll_intervals(what: str, timeout_s: float) -> Iterator[float]:
    """Yield pauses of a tenth of the time waited: short waits end promptly, long ones are cheap."""
    start = time.monotonic()
    while (waited_s := time.monotonic() - start) < timeout_s:
        yield min(max(waited_s / 10, MIN_POLL_S), MAX_POLL_S)
    raise AssertionError(f"timeout after {timeout_s:g} s: {what}")
