"""The continuous data flows of a chaos run, in a worker process of their own.

In the main process, the other workloads would delay them by seconds on a busy machine.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap_chaos.history import file, records
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import DEFAULT_TENANT, SIGNED_TENANT
from wgmap_chaos.lab.waiting import until
from wgmap_chaos.workloads import first_packet, nat_paths, worker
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
    is_relayed: bool = False  # This field and the next are passed on to ``records.Flow``.
    exit_bytes: int = 0


def pairs(agents: list[str]) -> list[Pair]:
    """Return up to four flows: from each agent to the next, alternating the address family."""
    return [
        Pair(source, target, number % 2)
        for number, (source, target) in enumerate(itertools.pairwise(agents))
    ][:4]


def default_pairs(lab: Lab) -> list[Pair]:
    """Return the default tenant's flows, of agents and two devices, each to another address."""
    between_agents = pairs(lab.agents_of(DEFAULT_TENANT))
    if not lab.devices:
        return between_agents
    host = lab.agent_names[0]
    first, second = (device.name for device in lab.devices[:2])
    return [
        *between_agents,
        Pair(first, host, 0),
        Pair(host, first, 1),
        Pair(second, host, 1),
        Pair(host, second, 0),
        Pair(second, first, 0),
    ]


def ends(lab: Lab, pair: Pair) -> tuple[str, str, IPAddress]:
    """Return the namespaces of a pair's source and target, and the destination address."""
    destination = lab.overlay_addresses(pair.target)[pair.family]
    return lab.netns(pair.source), lab.netns(pair.target), destination


@asynccontextmanager
async def flows(
    lab: Lab,
    rate: float,
    out: Path,
    record: Callable[[records.Record], None],
    further: Sequence[Course],
) -> AsyncIterator[None]:
    """Establish the tunnels, and run their flows and the ``further`` ones during the block.

    The worker writes its records to ``out``; they are passed to ``record`` at the end. Raises
    LabError.
    """
    all_pairs = default_pairs(lab) + pairs(lab.agents_of(SIGNED_TENANT))
    courses = [
        await _establish(lab, pair, FLOW_PORT + number) for number, pair in enumerate(all_pairs)
    ]
    courses += further
    running, _ = await worker.Worker.start(__name__, [str(out), rate, courses])
    try:
        yield
    finally:
        await running.end()
    for result in file.records(out):
        record(result)


def _is_relayed(lab: Lab, pair: Pair) -> bool:
    nats = {agent.name: agent.nat for agent in lab.plan.agents}
    return nat_paths.best_path(nats.get(pair.source), nats.get(pair.target)) == "relay"


async def _establish(lab: Lab, pair: Pair, port: int) -> Course:
    source_netns, target_netns, destination = ends(lab, pair)
    if {pair.source, pair.target} <= {*lab.agent_names}:
        await asyncio.to_thread(first_packet.probe, lab.agent(pair.source), lab.agent(pair.target))
    else:
        ping = partial(asyncio.to_thread, first_reply_ms, source_netns, str(destination), 1.0)
        await until(ping, f"a reply for {pair.name}")
    return Course(
        pair, (source_netns, target_netns), str(destination), port, _is_relayed(lab, pair)
    )


# In the worker process


async def work(
    courses: list[Course], rate: float, record: Callable[[records.Record], None]
) -> None:
    """Run the flows until the worker's input is closed."""
    running: list[tuple[Course, Flow, float]] = []
    async with AsyncExitStack() as stack:
        lines = await worker.read_updates()
        for course in courses:
            address = ip_address(course.destination)
            flow = Flow(*course.netns, address, rate=rate, port=course.port, linger_s=LINGER_S)
            running.append((course, await stack.enter_async_context(flow), now()))
        worker.answer(len(running))
        await lines.read()
    for course, flow, begun in running:
        record(to_record(course, flow.record, begun))


def to_record(course: Course, packets: FlowRecord, begun: float) -> records.Flow:
    """Summarize a flow for the history."""
    lost = tuple(at for number, at in enumerate(packets.sent) if number not in packets.returned)
    arrivals = sorted(packets.returned.values())
    gaps = tuple((start, end) for start, end in itertools.pairwise(arrivals) if end - start > GAP_S)
    return records.Flow(
        name=course.pair.name,
        source=course.pair.source,
        target=course.pair.target,
        begun=begun,
        ended=packets.sent[-1] if packets.sent else begun,
        interval_s=packets.interval_s,
        sent=len(packets.sent),
        is_relayed=course.is_relayed,
        exit_bytes=course.exit_bytes,
        lost=lost,
        gaps=gaps,
    )


def main() -> None:
    """Run the process."""
    out, rate, plan = worker.begin()
    courses = [Course(Pair(*pair), tuple(netns), *rest) for pair, netns, *rest in plan]
    with file.Recorder(Path(out)) as recorder:
        asyncio.run(work(courses, rate, recorder.add))


if __name__ == "__main__":
    main()
