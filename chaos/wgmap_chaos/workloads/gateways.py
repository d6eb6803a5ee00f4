"""Observations of a lab's group: who holds it, and what passes to and from its last device."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from wgmap.clock import now
from wgmap_chaos.history.records import DeviceProbes, Holding, Record
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import RESOLVERS
from wgmap_chaos.workloads.flow import FLOW_PORT, FlowRecord, OneWayFlow
from wgmap_chaos.workloads.flow_process import Pair, ends

PROBE_PORT = FLOW_PORT - 1
PROBES_PER_S = 10.0
SAMPLE_INTERVAL_S = 1.0


@asynccontextmanager
async def observed(lab: Lab, record: Callable[[Record], None]) -> AsyncIterator[None]:
    """Record the group's holders and the last device's probes, if the lab has devices."""
    if not lab.devices:
        yield
        return
    device = lab.devices[-1].name
    host = lab.agent_names[0]
    probes: dict[Pair, FlowRecord] = {}
    async with AsyncExitStack() as stack:
        for pair in (Pair(device, host, 0), Pair(host, device, 1)):
            flow = OneWayFlow(*ends(lab, pair), rate=PROBES_PER_S, port=PROBE_PORT, linger_s=0.0)
            probes[pair] = (await stack.enter_async_context(flow)).record
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(tasks.create_task(_sample_holders(lab, record)).cancel)
        yield
    for pair, packets in probes.items():
        arrived = tuple(packets.sent[number] for number in packets.echoed)
        sent = tuple(packets.sent)
        record(DeviceProbes(name=pair.name, device=device, sent=sent, arrived=arrived))


async def _sample_holders(lab: Lab, record: Callable[[Record], None]) -> None:
    while True:
        begun = now()
        owners = await asyncio.to_thread(lab.floating.owners)
        holders = {}
        for server in lab.server_names:
            mapping = await lab.get(server, "/v1/resolve", eid=str(RESOLVERS[0]))
            if mapping is not None and mapping["authoritative"]:
                holders[server] = mapping["peer"] or ""
        record(Holding(begun=begun, ended=now(), owners=tuple(owners), holders=holders))
        await asyncio.sleep(SAMPLE_INTERVAL_S)
