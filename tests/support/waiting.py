"""Wait for a condition: ``wait_until`` in plain code, ``eventually`` in a coroutine.

The timeout only ends a test that hangs. It is no claim about speed, so tests keep the default.
"""

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeAlias, TypeVar, overload

T = TypeVar("T")
# A function is called after the timeout, so it can describe the state at that time.
Description: TypeAlias = str | Callable[[], str]

# An emulated machine sets this factor to extend all timeouts.
TIME_SCALE = float(os.environ.get("WGMAP_TIME_SCALE", "1"))
# On a busy machine a process can take 20 s to start.
TIMEOUT_S = 60.0 * TIME_SCALE
MIN_POLL_S = 0.001
MAX_POLL_S = 0.05


def wait_until(
    condition: Callable[[], T | None],
    what: Description = "",
    timeout_s: float = TIMEOUT_S,
    *,
    max_poll_s: float = MAX_POLL_S,
) -> T:
    """Poll ``condition`` and return its first true result. Raise ``max_poll_s`` for a costly one.

    Raises AssertionError after the timeout, with ``what`` in the message.
    """
    intervals = _poll_intervals(what or repr(condition), timeout_s, max_poll_s)
    while not (result := condition()):
        time.sleep(next(intervals))
    return result


@overload
async def eventually(
    condition: Callable[[], Awaitable[T | None]], what: Description = ..., timeout_s: float = ...
) -> T: ...
@overload
async def eventually(
    condition: Callable[[], T | None], what: Description = ..., timeout_s: float = ...
) -> T: ...
async def eventually(
    condition: Callable[[], object], what: Description = "", timeout_s: float = TIMEOUT_S
) -> object:
    """Like ``wait_until``, but other tasks run between the polls. The condition may be async."""
    intervals = _poll_intervals(what or repr(condition), timeout_s, MAX_POLL_S)
    while True:
        result = condition()
        if inspect.iscoroutine(result):
            result = await result
        if result:
            return result
        await asyncio.sleep(next(intervals))


def _poll_intervals(what: Description, timeout_s: float, max_poll_s: float) -> Iterator[float]:
    """Yield poll intervals of a tenth of the time waited, so that long waits use little CPU."""
    start = time.monotonic()
    while (waited_s := time.monotonic() - start) < timeout_s:
        yield min(max(waited_s / 10, MIN_POLL_S), max_poll_s)
    description = what() if callable(what) else what
    raise AssertionError(f"timeout after {timeout_s:g} s: {description}")
