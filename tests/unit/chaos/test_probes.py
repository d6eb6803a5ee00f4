"""Probes start their calls on schedule, even if earlier calls are slow or fail."""

import asyncio
import itertools

from support.waiting import TIMEOUT_S
from wgmap.clock import now
from wgmap_chaos.history.records import Call, Late, Op, Outcome, Record
from wgmap_chaos.workloads.probes import Metronome, identities

RATE = 50.0


def call(begun: float) -> Call:
    return Call(who="p0", op=Op.LOOKUP, key="k", outcome=Outcome.UNKNOWN, begun=begun)


async def test_a_hanging_call_does_not_delay_later_calls() -> None:
    recorded: list[Record] = []
    metronome = Metronome(recorded.append)
    hung = asyncio.Event()
    begun: list[float] = []

    async def hang() -> Call:
        begun.append(now())
        if len(begun) == 10:
            metronome.stopped.set()
            hung.set()
        await hung.wait()
        recorded.append(call(begun[0]))
        return call(begun[0])

    async with asyncio.timeout(TIMEOUT_S):
        await metronome.run(Op.LOOKUP, RATE, itertools.repeat(hang))
    assert len(begun) >= 10
    assert sum(isinstance(call, Call) for call in recorded) == len(begun)


async def test_a_late_probe_records_its_lateness_and_catches_up_with_its_schedule() -> None:
    recorded: list[Record] = []
    metronome = Metronome(recorded.append)
    count = 0

    async def busy() -> Call:
        nonlocal count
        count += 1
        if count == 3:
            end = now() + 0.2  # block the loop, as a busy CPU would
            while now() < end:
                pass
        if count == 30:
            metronome.stopped.set()
        return call(now())

    begun = now()
    async with asyncio.timeout(TIMEOUT_S):
        await metronome.run(Op.LOOKUP, RATE, itertools.repeat(busy))
    late = [call.by_s for call in recorded if isinstance(call, Late)]
    assert 0.1 < max(late) < 5.0
    assert now() - begun < count / RATE + 5.0  # the schedule did not restart


def test_probe_clients_have_unique_names_and_eids() -> None:
    everybody = identities()
    assert len({call.eids for call in everybody}) == len({call.name for call in everybody})
    assert all(call.name.startswith("p") for call in everybody)
