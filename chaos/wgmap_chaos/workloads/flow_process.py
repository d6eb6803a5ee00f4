"""The continuous data flows of a chaos run, in a worker process of their own.

In the main process, the other workloads would delay them by seconds on a busy machine.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from wgmap.clock import now
from wgmap_chaos.history import file, records
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads import first_packet, worker
from wgmap_chaos.workloads.flow import FLOW_PORT, Flow, FlowRecord

GAP_S = 0.5  # shorter gaps are not recorded
LINGER_S = 3.0


class Pair(NamedTuple):
    """The two ends of a flow; ``family`` is 0 for IPv4 and 1 for IPv6."""

    source: str
    target: str
    family: int

    @property
    def name(self) -> str:
        """The flow's name."""
        return f"{self.source}>{self.target} IPv{'46'[self.family]}"


class Course(NamedTuple):
    """A pair, with the namespaces and the destination that the worker needs."""

    pair: Pair
    netns: tuple[str, str]
    destination: str
    port: int


def pairs(agents: list[str]) -> list[Pair]:
    """Return up to four flows: from each agent to the next, alternating the address family."""
    return [
        Pair(source, target, number % 2)
        for number, (source, target) in enumerate(itertools.pairwise(agents))
    ][:4]


@asynccontextmanager
async def flows(
    lab: Lab, rate: float, out: Path, record: Callable[[records.Record], None]
) -> AsyncIterator[None]:
    """Establish the tunnels, and run the flows during the block.

    The worker writes its records to ``out``; they are passed to ``record`` at the end. Raises
    LabError.
    """
    courses = [
        await _establish(lab, pair, FLOW_PORT + number)
        for number, pair in enumerate(pairs(lab.agent_names))
    ]
    running, _ = await worker.Worker.start(__name__, [str(out), rate, courses])
    try:
        yield
    finally:
        await running.end()
    for result in file.records(out):
        record(result)


async def _establish(lab: Lab, pair: Pair, port: int) -> Course:
    source = lab.agent(pair.source)
    target = lab.agent(pair.target)
    await asyncio.to_thread(first_packet.probe, source, target)
    return Course(pair, (source.netns, target.netns), str(target.eids[pair.family]), port)


# In the worker process


async def work(
    courses: list[Course], rate: float, record: Callable[[records.Record], None]
) -> None:
    """Run the flows until the worker's input is closed."""
    running: list[tuple[Pair, Flow, float]] = []
    async with AsyncExitStack() as stack:
        lines = await worker.read_updates()
        for pair, netns, destination, port in courses:
            address = ip_address(destination)
            flow = Flow(*netns, address, rate=rate, port=port, linger_s=LINGER_S)
            running.append((pair, await stack.enter_async_context(flow), now()))
        worker.answer(len(running))
        await lines.read()
    for pair, flow, begun in running:
        record(to_record(pair, flow.record, begun))


def to_record(pair: Pair, packets: FlowRecord, begun: float) -> records.Flow:
    """Summarize a flow for the history."""
    lost = tuple(at for number, at in enumerate(packets.sent) if number not in packets.returned)
    arrivals = sorted(packets.returned.values())
    gaps = tuple((start, end) for start, end in itertools.pairwise(arrivals) if end - start > GAP_S)
    return records.Flow(
        name=pair.name,
        source=pair.source,
        target=pair.target,
        begun=begun,
        ended=packets.sent[-1] if packets.sent else begun,
        interval_s=packets.interval_s,
        sent=len(packets.sent),
        lost=lost,
        gaps=gaps,
    )


def main() -> None:
    """Run the process."""
    out, rate, plan = worker.begin()
    courses = [
        Course(Pair(*pair), tuple(netns), destination, port)
        for pair, netns, destination, port in plan
    ]
    with file.Recorder(Path(out)) as recorder:
        asyncio.run(work(courses, rate, recorder.add))


if __name__ == "__main__":
    main()
