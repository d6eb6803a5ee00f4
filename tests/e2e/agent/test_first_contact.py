"""Agents, a map server that behaves, real tunnels: first contact."""

import asyncio
from pathlib import Path

import pytest

from support.flows import exchange
from support.lanes import slow
from support.processes.agents import AgentHost
from support.processes.fleet import fleet
from support.waiting import eventually
from wgmap_chaos.workloads.flow import FlowRecord

pytestmark = [pytest.mark.netns, pytest.mark.timeout(180)]

COUNT = 50
QUEUED = 1000  # packets for one destination
# The first byte of a WireGuard message is its type, and 1 is the handshake initiation.
DROP_INITIATIONS = """table inet test {
    chain input { type filter hook input priority 0; udp dport 51820 @th,64,8 1 drop; }
}"""


async def first_contact(one: AgentHost, other: AgentHost, kind: int) -> FlowRecord:
    """Send the first packets: own IPv4, own IPv6, forwarded IPv4 or forwarded IPv6."""
    family = kind % 2
    if kind >= 2:
        return await exchange(one.lan, other.lan, other.lan_hosts[family], COUNT)
    return await exchange(one.namespace, other.namespace, other.eids[family], COUNT)


def told(*agents: AgentHost) -> str:
    """Say what agents counted, for a failing test."""
    return "; ".join(f"{agent.number}: {agent.status()['counters']}" for agent in agents)


@pytest.mark.parametrize(("delay_ms", "rp_filter"), [(20, 1), *slow((0, 1), (20, 0))])
async def test_nothing_of_a_first_contact_is_lost(
    tmp_path: Path, delay_ms: float, rp_filter: int
) -> None:
    async with fleet(tmp_path, delay_ms, count=5, rp_filter=rp_filter) as bed:
        one, *others = bed.agents
        for kind, other in enumerate(others):
            first = await first_contact(one, other, kind)
            assert first.lost == [], (kind, told(one, other))
        for kind, other in enumerate(others):
            back = await first_contact(other, one, kind)
            assert back.lost == [], (kind, told(one, other))


async def test_first_packets_do_not_wait_for_the_handshake(tmp_path: Path) -> None:
    async with fleet(tmp_path, 20) as bed:
        for agent in bed.agents:
            agent.namespace.run("nft", DROP_INITIATIONS)
        first = await first_contact(bed.one, bed.two, 0)
        assert first.lost == [], told(bed.one, bed.two)
        assert bed.one.counter("handshake_completed") == 0

        for agent in bed.agents:
            agent.namespace.run("nft", "delete table inet test")
        await eventually(lambda: bed.one.counter("handshake_completed"), "the tunnel is up")


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [0.05, 0.4])
async def test_a_late_push_costs_nothing(tmp_path: Path, late_s: float) -> None:
    """Also where the peer is reset: until its tunnel is up all that is sent comes to us."""
    async with fleet(tmp_path, 5) as bed:
        bed.server.push_delay_s = late_s
        first = await first_contact(bed.one, bed.two, 0)
        assert first.lost == [], told(bed.one, bed.two)
        assert (await first_contact(bed.one, bed.two, 1)).lost == []


@pytest.mark.slow
async def test_both_pulling_at_once_costs_nothing(tmp_path: Path) -> None:
    async with fleet(tmp_path, 20) as bed:
        one, two = bed.one, bed.two
        flows = await asyncio.gather(first_contact(one, two, 0), first_contact(two, one, 1))
        assert [flow.lost for flow in flows] == [[], []], told(one, two)
        assert (await first_contact(one, two, 0)).lost == []


@pytest.mark.slow
async def test_so_many_packets_are_queued_and_more_are_dropped(tmp_path: Path) -> None:
    async with fleet(tmp_path, 5) as bed:
        one, two = bed.one, bed.two
        bed.server.silent = True
        held = asyncio.create_task(
            exchange(one.namespace, two.namespace, two.eids[0], QUEUED + 50, interval_s=0.001)
        )
        await eventually(lambda: one.counter("queue_dropped") == 50, "the queue overflows")
        bed.server.silent = False
        flow = await held
        assert set(flow.lost) >= set(range(QUEUED, QUEUED + 50)), told(one, two)
        # The other end's TUN holds 500 echoes; others it drops where its agent has no processor.
        assert len(flow.lost) <= 50 + QUEUED - 500, told(one, two)
