"""An agent with two uplinks: the choice between them, failover and failback."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from support.flows import exchange, flow
from support.lanes import drill, slow
from support.processes.agents import (
    AgentHost,
    Sections,
    World,
    connect,
    make_agent,
    make_server,
    world,
)
from support.processes.fleet import keeps_flowing
from support.waiting import eventually

pytestmark = pytest.mark.netns

# Agent 1 has these addresses on its only link. Agent 2 has them on a second link, in addition to
# 192.0.2.12 and 2001:db8:6::c.
NEAR = ("198.51.100.11/24", "2001:db8:7::b/64")
FAR = ("198.51.100.12/24", "2001:db8:7::c/64")


@dataclass
class Homes:
    """Two agents, the second of which is multihomed with two uplinks."""

    net: World
    a1: AgentHost
    a2: AgentHost

    def first_link(self, state: str) -> None:
        """Set the far end of the second agent's first link "down" or "up"; its carrier stays."""
        self.net.underlay.ip("link", "set", self.net.bed.name("a2b1"), state)

    def endpoint(self) -> str:
        """Return the address at which the first agent reaches the second."""
        [peer] = self.a1.status()["peers"]
        address: str = peer["endpoint"].rpartition(":")[0]
        return address.strip("[]")


@asynccontextmanager
async def homes(directory: Path, delay_ms: float, sections: Sections) -> AsyncIterator[Homes]:
    with world("mh") as net:
        server = make_server(net, 1)
        a1, a2 = (make_agent(net, n, directory, [server], sections=sections) for n in (1, 2))
        # Otherwise the second link answers ARP for the address of the first one, and is its detour.
        for kind, value in (("arp_ignore", 1), ("arp_announce", 2)):
            a2.namespace.run("sysctl", "-qw", f"net.ipv4.conf.all.{kind}={value}")
        second = net.attach(a2.namespace, "x2", [])
        for port, agent, addresses in ((a1.port, a1, NEAR), (second, a2, FAR)):
            for address in addresses:
                nodad = ("nodad",) if ":" in address else ()
                agent.namespace.ip("addr", "add", address, "dev", port, *nodad)
        connect(net, directory, delay_ms)
        server.start()
        try:
            await asyncio.gather(*(asyncio.to_thread(agent.start) for agent in (a1, a2)))
            yield Homes(net, a1, a2)
        finally:
            server.close()


@pytest.mark.parametrize(
    ("endpoints", "expected"),
    [
        ([{"prefix": "192.0.2.0/24", "priority": 9}], "198.51.100.12"),
        *slow(
            ([], "192.0.2.12"),
            ([{"prefix": "2001:db8:7::/64", "priority": 0}], "2001:db8:7::c"),
        ),
    ],
    ids=["configured", "automatic", "the other family"],
)
async def test_the_uplink_with_the_lowest_priority_value_is_used(
    tmp_path: Path, endpoints: list[dict[str, object]], expected: str
) -> None:
    async with homes(tmp_path, 0, {"underlay": {"locator": endpoints}}) as bed:
        for eid in bed.a2.eids:
            await exchange(bed.a1.namespace, bed.a2.namespace, eid, 5)
            assert bed.endpoint() == expected


@pytest.mark.slow
@pytest.mark.parametrize("family", [0, *drill(1)], ids=["ipv4 inside", "ipv6 inside"])
async def test_traffic_fails_over_from_a_silent_uplink_and_fails_back_when_it_returns(
    tmp_path: Path, family: int
) -> None:
    async with homes(tmp_path, 20, {"underlay": {"failback_interval_s": 2.0}}) as bed:
        a1 = bed.a1
        a2 = bed.a2
        await exchange(a1.namespace, a2.namespace, a2.eids[family], 5)
        assert bed.endpoint() == "192.0.2.12"
        async with flow(a1.namespace, a2.namespace, a2.eids[family], late_s=0) as traffic:
            await keeps_flowing(traffic)
            bed.first_link("down")
            await keeps_flowing(traffic, 100)
            # The agent probes the first link periodically, and may be doing so right now.
            second_link = {"198.51.100.12", "2001:db8:7::c"}
            await eventually(lambda: bed.endpoint() in second_link, a1.log)

            bed.first_link("up")
            await eventually(lambda: bed.endpoint() == "192.0.2.12", a1.log)
            await keeps_flowing(traffic)
        assert (await exchange(a1.namespace, a2.namespace, a2.eids[family], 50)).lost == []
        # Either end may be the first to switch, and the other follows it.
        assert sum(end.counter("peer_failover") for end in (a1, a2)) >= 1
