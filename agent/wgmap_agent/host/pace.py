"""Spaces the rounds of a periodic check, so that an idle service sleeps long."""

import asyncio
from contextlib import suppress

from wgmap.clock import now


class Pace:
    """The pause between two rounds of one task's check. Events cut a long pause short."""

    def __init__(self) -> None:
        self._is_due = asyncio.Event()

    def hasten(self) -> None:
        """Let the next round begin after the shortest pause, because it has something to see."""
        self._is_due.set()

    async def wait(self, shortest_s: float, longest_s: float) -> None:
        """Sleep for ``longest_s``, or after ``hasten`` for as little as ``shortest_s`` in all."""
        earliest_at = now() + shortest_s
        if longest_s > shortest_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(longest_s):
                    await self._is_due.wait()
        await asyncio.sleep(max(0.0, earliest_at - now()))
        self._is_due.clear()
