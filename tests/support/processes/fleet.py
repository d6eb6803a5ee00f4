"""Real agents that are registered at one map server in the test's event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from support import stalls
from support.flows import exchange
from support.processes.agents import (
    AgentHost,
    Sections,
    World,
    connect,
    make_agent,
    make_server,
    world,
)
from support.processes.map_server import MapServer
from support.waiting import eventually
from wgmap_chaos.lab.netem import RelayControl
from wgmap_chaos.workloads.flow import FlowRecord


@dataclass
class Fleet:
    """Registered agents that have no tunnels to each other yet."""

    net: World
    server: MapServer
    agents: list[AgentHost]
    relay: RelayControl

    @property
    def a1(self) -> AgentHost:
        """The first agent."""
        return self.agents[0]

    @property
    def a2(self) -> AgentHost:
        """The second agent."""
        return self.agents[1]


@asynccontextmanager
async def fleet(
    directory: Path,
    delay_ms: float,
    count: int = 2,
    rp_filter: int = 0,
    sections: Sections | None = None,
    *,
    policy: str | None = None,
) -> AsyncIterator[Fleet]:
    """Start a server and ``count`` agents, with a one-way delay of ``delay_ms`` between hosts.

    ``sections`` are merged into each agent's configuration. ``policy`` is the text of a policy.
    """
    with world("rn") as net:
        server = make_server(net, 1)
        numbers = range(1, count + 1)
        agents = [make_agent(net, n, directory, [server], rp_filter, sections) for n in numbers]
        if policy is not None:
            server.set_policy(policy)
        relay = connect(net, directory, delay_ms)
        server.start()
        try:
            await asyncio.gather(*(asyncio.to_thread(agent.start) for agent in agents))
            with stalls.on_request(lambda: _running_pids(agents)):
                yield Fleet(net, server, agents, relay)
        finally:
            server.close()


def _running_pids(agents: list[AgentHost]) -> list[int]:
    processes = (agent.process for agent in agents)
    return [process.pid for process in processes if process and process.returncode is None]


async def keeps_flowing(flow: FlowRecord, count: int = 50) -> None:
    """Wait until a flow has sent ``count`` more datagrams, and a later datagram is echoed."""
    goal = len(flow.sent) + count
    await eventually(lambda: max(flow.returned, default=0) >= goal, "the flow continues")


async def contact(bed: Fleet) -> None:
    """Exchange datagrams between the first two agents in both families, without loss."""
    for target in bed.a2.eids:
        assert (await exchange(bed.a1.namespace, bed.a2.namespace, target, 5)).lost == []
