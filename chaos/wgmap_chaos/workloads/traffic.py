"""The flows of a chaos run: which there are, and the record of their packets."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple

from wgmap.addresses import IPAddress
from wgmap_chaos.history import records
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import DEFAULT_TENANT, SIGNED_TENANT
from wgmap_chaos.workloads import nat_paths
from wgmap_chaos.workloads.background import running
from wgmap_chaos.workloads.flow import FLOW_PORT, Flow, OneWayFlow

DATA_PORTS = range(FLOW_PORT, FLOW_PORT + 20)
RECORD_INTERVAL_S = 0.5


class Pair(NamedTuple):
    """The two ends of a flow; ``family`` is 0 for IPv4 and 1 for IPv6."""

    source: str
    target: str
    family: int

    @property
    def name(self) -> str:
        """The name of the data flow between the pair."""
        return f"{self.source}>{self.target} IPv{'46'[self.family]}"


class Course(NamedTuple):
    """A flow, with the namespaces of its ends and its destination."""

    flow: records.Flow
    netns: tuple[str, str]
    destination: IPAddress
    port: int


def pairs(agents: list[str]) -> list[Pair]:
    """Return up to four flows: from each agent to the next, alternating the address family."""
    return [
        Pair(source, target, number % 2)
        for number, (source, target) in enumerate(itertools.pairwise(agents))
    ][:4]


def default_pairs(lab: Lab) -> list[Pair]:
    """Return the source and target of each test flow of the default tenant's agents and devices."""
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


def course(lab: Lab, pair: Pair, port: int, rate: float, **fields: Any) -> Course:
    """Describe a flow of ``rate`` packets a second; ``fields`` are those of ``records.Flow``."""
    nats = {agent.name: agent.nat for agent in lab.plan.agents}
    has_device = not {pair.source, pair.target} <= nats.keys()
    fields.setdefault("name", pair.name)
    flow = records.Flow(
        source=pair.source,
        target=pair.target,
        gateways=lab.group.members if has_device else (),
        interval_s=1 / rate,
        is_relayed=nat_paths.best_path(nats.get(pair.source), nats.get(pair.target)) == "relay",
        **fields,
    )
    destination = lab.overlay_addresses(pair.target)[pair.family]
    return Course(flow, (lab.netns(pair.source), lab.netns(pair.target)), destination, port)


def data_courses(lab: Lab, rate: float) -> list[Course]:
    """Return the flows of the lab's agents and devices, which every policy allows."""
    ports = iter(DATA_PORTS)
    all_pairs = default_pairs(lab) + pairs(lab.agents_of(SIGNED_TENANT))
    courses = [course(lab, pair, next(ports), rate) for pair in all_pairs]
    if lab.devices:  # The last device gets revoked, and the first one is its witness.
        host = lab.agent_names[0]
        first = lab.devices[0].name
        last = lab.devices[-1].name
        for pair, witness in (
            (Pair(last, host, 0), Pair(first, host, 0)),
            (Pair(host, last, 1), Pair(host, first, 1)),
        ):
            courses.append(course(lab, pair, next(ports), rate, witness=witness.name))
    return courses


@asynccontextmanager
async def flowing(
    courses: Sequence[Course], record: Callable[[records.Record], None]
) -> AsyncIterator[None]:
    """Run the flows during the block, and record their packets as they go.

    A flow that can be forbidden has no echoes, because its packets must not even arrive.
    """
    flows: dict[str, Flow] = {}
    recorded = dict.fromkeys((each.flow.name for each in courses), 0)  # counts of sent packets

    def record_news() -> None:
        sent = {name: tuple(flow.record.sent[recorded[name] :]) for name, flow in flows.items()}
        recorded.update({name: len(flow.record.sent) for name, flow in flows.items()})
        arrived = {name: _take_arrivals(flow) for name, flow in flows.items()}
        record(records.Packets(sent=sent, arrived=arrived))

    async def record_forever() -> None:
        while flows:
            await asyncio.sleep(RECORD_INTERVAL_S)
            record_news()

    async with AsyncExitStack() as stack:
        stack.callback(record_news)
        for described, netns, destination, port in courses:
            kind = OneWayFlow if described.witness else Flow
            flow = kind(*netns, destination, rate=1 / described.interval_s, port=port, linger_s=0)
            flows[described.name] = await stack.enter_async_context(flow)
            record(described)
        await stack.enter_async_context(running(record_forever()))
        yield


def _take_arrivals(flow: Flow) -> tuple[tuple[float, float], ...]:
    packets = flow.record
    arrivals = packets.echoed if isinstance(flow, OneWayFlow) else packets.returned
    journeys = tuple((packets.sent[number], at) for number, at in arrivals.items())
    packets.echoed.clear()
    packets.returned.clear()
    return journeys
