"""The limits on the input that the event loop reads from one source at a time."""

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest

from wgmap_agent.host import batches
from wgmap_agent.host.batches import MAX_ITEMS, MAX_PROCESSOR_S, Readers, read_batch

STEPS = 100  # of the task


@pytest.mark.parametrize(
    ("waiting", "cost_s", "expected"),
    [
        pytest.param(3, 0.0, 3, id="the source is empty"),
        pytest.param(100, 0.0, MAX_ITEMS, id="cheap items"),
        pytest.param(100, 0.4 * MAX_PROCESSOR_S, 3, id="expensive items"),
        pytest.param(100, 10 * MAX_PROCESSOR_S, 1, id="each item exceeds the limit"),
    ],
)
def test_a_batch_ends_at_its_first_limit_and_loses_nothing(
    monkeypatch: pytest.MonkeyPatch, waiting: int, cost_s: float, expected: int
) -> None:
    source = iter(range(waiting))
    handled: list[int] = []
    monkeypatch.setattr(batches, "thread_time", lambda: cost_s * len(handled))
    for item in read_batch(partial(next, source, None)):
        handled.append(item)  # noqa: PERF402  # The clock must advance between two items.
    assert len(handled) == expected
    assert [*handled, *source] == list(range(waiting))


@pytest.fixture
def busy_source() -> Iterator[socket.socket]:
    """Return a socket that always has input, because nobody takes its one datagram."""
    source, sender = socket.socketpair()
    with source, sender:
        sender.send(b"x")
        yield source


async def count_batches_beside_a_task(source: socket.socket, *, is_at_work: bool) -> int:
    batches_read = []

    def read() -> None:
        time.sleep(MAX_PROCESSOR_S)  # The work of a full batch.
        batches_read.append(source)

    with closing(Readers(lambda: is_at_work)) as readers:
        readers.add(source, read)
        for _ in range(STEPS):
            await asyncio.sleep(0)  # One step.
    return len(batches_read)


def test_a_busy_source_does_not_delay_each_step_of_the_task(busy_source: socket.socket) -> None:
    assert 0 < asyncio.run(count_batches_beside_a_task(busy_source, is_at_work=True)) < STEPS / 2


def test_a_source_does_not_rest_without_the_task(busy_source: socket.socket) -> None:
    assert asyncio.run(count_batches_beside_a_task(busy_source, is_at_work=False)) >= STEPS - 1


def test_a_source_returns_from_its_rest_unless_it_was_removed(busy_source: socket.socket) -> None:
    async def run() -> None:
        reads = asyncio.Queue[None]()
        readers = Readers(lambda: True)
        readers.add(busy_source, partial(reads.put_nowait, None))
        for _ in range(3):
            await reads.get()
        readers.remove(busy_source)
        count = reads.qsize()
        await asyncio.sleep(0.05)  # Timers run in their order, and the rest is shorter.
        assert reads.qsize() == count

    asyncio.run(run())
