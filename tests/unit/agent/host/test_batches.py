"""The limits on the input that the event loop reads from one source at a time."""

import asyncio
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial

import pytest

from wgmap_agent.host import batches
from wgmap_agent.host.batches import MAX_CPU_S, MAX_ITEMS, Readers, read_batch

STEPS = 100  # of the task


@pytest.mark.parametrize(
    ("waiting", "cost_s", "expected"),
    [
        pytest.param(3, 0.0, 3, id="the source is empty"),
        pytest.param(100, 0.0, MAX_ITEMS, id="cheap items"),
        pytest.param(100, 0.4 * MAX_CPU_S, 3, id="expensive items"),
        pytest.param(100, 10 * MAX_CPU_S, 1, id="each item exceeds the limit"),
    ],
)
def test_a_batch_ends_at_its_item_or_cpu_limit_and_loses_no_item(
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
def busy_sources() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Return two sockets that always have input, because nobody takes their one byte."""
    first, second = socket.socketpair()
    with first, second:
        first.send(b"x")
        second.send(b"x")
        yield first, second


async def count_batches(sources: Sequence[socket.socket], *, is_task_at_work: bool) -> list[int]:
    """Return how many batches each source gets during the steps of a task."""
    counts = dict.fromkeys(sources, 0)

    def read(source: socket.socket) -> None:
        time.sleep(MAX_CPU_S / 2)  # The work of a batch.
        counts[source] += 1

    with closing(Readers(lambda: is_task_at_work)) as readers:
        for source in sources:
            readers.add(source, partial(read, source))
        for _ in range(STEPS):
            await asyncio.sleep(0)  # One step.
    return list(counts.values())


def test_busy_sockets_do_not_delay_each_step_of_an_urgent_task(
    busy_sources: Sequence[socket.socket],
) -> None:
    first, second = asyncio.run(count_batches(busy_sources, is_task_at_work=True))
    assert 0 < first == second < STEPS / 5


def test_the_pause_of_busy_sockets_is_capped_at_max_pause_s(
    monkeypatch: pytest.MonkeyPatch, busy_sources: Sequence[socket.socket]
) -> None:
    monkeypatch.setattr(batches, "MAX_PAUSE_S", 0.0)
    assert min(asyncio.run(count_batches(busy_sources, is_task_at_work=True))) > STEPS / 5


def test_sockets_are_not_paused_while_no_urgent_task_runs(
    busy_sources: Sequence[socket.socket],
) -> None:
    assert min(asyncio.run(count_batches(busy_sources, is_task_at_work=False))) >= STEPS - 1


def test_a_socket_is_read_again_after_a_pause_unless_it_was_removed(
    busy_sources: Sequence[socket.socket],
) -> None:
    async def run() -> None:
        removed, kept = busy_sources
        reads = asyncio.Queue[socket.socket]()
        with closing(Readers(lambda: True)) as readers:
            for source in busy_sources:
                readers.add(source, partial(reads.put_nowait, source))
            assert {await reads.get(), await reads.get()} == {removed, kept}
            readers.remove(removed)
            assert [await reads.get() for _ in range(3)] == [kept, kept, kept]

    asyncio.run(run())
