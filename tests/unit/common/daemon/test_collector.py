"""Garbage collection: new objects are collected, survivors are frozen, full runs are rare."""

import asyncio
import gc
import sys
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from support.waiting import eventually
from wgmap.daemon import collector


class Node:
    """An object in a reference cycle."""

    other: "Node"


def cycle() -> Node:
    first = Node()
    other = Node()
    first.other = other
    other.other = first
    return first


@asynccontextmanager
async def collecting(
    full_every: int = 0, every_s: float = 0.01, max_new: int | None = None
) -> AsyncIterator[None]:
    task = asyncio.create_task(collector.collect(every_s, full_every, max_new))
    await eventually(lambda: not gc.isenabled())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        assert gc.isenabled(), "the interpreter collects again"


async def test_a_new_reference_cycle_is_collected() -> None:
    async with collecting():
        gone = weakref.ref(cycle())
        await eventually(lambda: gone() is None)


@pytest.mark.slow
async def test_a_frozen_reference_cycle_is_collected_only_when_the_process_has_grown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    blocks = 1000
    checks: list[int] = []

    def count_blocks() -> int:
        checks.append(blocks)
        return blocks

    monkeypatch.setattr(sys, "getallocatedblocks", count_blocks)
    kept = cycle()
    async with collecting(full_every=2):
        gone = weakref.ref(kept)
        del kept
        await eventually(lambda: len(checks) > 3)
        assert gone() is not None
        blocks = 1300
        await eventually(lambda: gone() is None)


async def test_many_new_objects_trigger_a_collection_before_the_interval_ends() -> None:
    async with collecting(every_s=3600.0, max_new=1000):
        gone = weakref.ref(cycle())
        before = gc.get_freeze_count()
        rows = [Node() for _ in range(2000)]
        await eventually(lambda: gone() is None)
        await eventually(lambda: gc.get_freeze_count() > before + len(rows))


async def test_few_new_objects_are_not_collected_before_the_interval_ends() -> None:
    async with collecting(every_s=3600.0, max_new=1_000_000):
        gone = weakref.ref(cycle())
        for _ in range(5):
            await asyncio.sleep(collector.POLL_INTERVAL_S)
        assert gone() is not None


async def test_reference_counting_still_frees_a_frozen_object_at_once() -> None:
    async with collecting():
        row = Node()
        gone = weakref.ref(row)
        before = gc.get_freeze_count()
        await eventually(lambda: gc.get_freeze_count() > before)
        del row
        assert gone() is None


async def test_a_dict_of_plain_values_stays_tracked_by_the_garbage_collector() -> None:
    """A dict that a collection untracks is new at the next insertion, and is walked once more."""
    async with collecting():
        table = {(int("1000"), "key"): 1}
        for _ in range(2):
            gone = weakref.ref(cycle())
            await eventually(lambda: gone() is None)  # noqa: B023
        assert gc.is_tracked(table)
