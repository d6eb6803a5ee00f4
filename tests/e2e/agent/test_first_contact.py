"""First contacts between real agents lose no packet.

Their latency is asserted in tests/sim/agent/test_first_contact.py.
"""

import asyncio
from pathlib import Path

import pytest

from support.flows import exchange
from support.lanes import drill, slow
from support.processes.agents import AgentHost
from support.processes.fleet import fleet
from support.waiting import eventually, wait_until
from wgmap_chaos.workloads.flow import FlowRecord

pytestmark = pytest.mark.netns

COUNT = 50
QUEUED = 1000  # packets for one destination
# The first byte of a WireGuard message is its type, and 1 is the handshake initiation.
DROP_INITIATIONS = """table inet test {
    chain input { type filter hook input priority 0; udp dport 51820 @th,64,8 1 drop; }
}"""


async def first_contact(sender: AgentHost, other: AgentHost, kind: int) -> FlowRecord:
    """Send packets of one ``kind``: local IPv4, local IPv6, forwarded IPv4, forwarded IPv6."""
    family = kind % 2
    if kind >= 2:
        return await exchange(sender.lan, other.lan, other.lan_hosts[family], COUNT)
    return await exchange(sender.namespace, other.namespace, other.eids[family], COUNT)


def told(*agents: AgentHost) -> str:
    """Return the agents' counters, for a failure message."""
    return "; ".join(f"{agent.number}: {agent.status()['counters']}" for agent in agents)


@pytest.mark.parametrize(
    ("delay_ms", "rp_filter"), [*slow((20, 1), (0, 0)), *drill((0, 1), (20, 0))]
)
async def test_a_first_contact_loses_no_packet(
    tmp_path: Path, delay_ms: float, rp_filter: int
) -> None:
    async with fleet(tmp_path, delay_ms, count=5, rp_filter=rp_filter) as bed:
        sender, *others = bed.agents
        for kind, other in enumerate(others):
            first = await first_contact(sender, other, kind)
            assert first.lost == [], (kind, told(sender, other))
        for kind, other in enumerate(others):
            back = await first_contact(other, sender, kind)
            assert back.lost == [], (kind, told(sender, other))


async def test_first_packets_do_not_wait_for_the_handshake(tmp_path: Path) -> None:
    async with fleet(tmp_path, 20) as bed:
        for agent in bed.agents:
            agent.namespace.run("nft", DROP_INITIATIONS)
        first = await first_contact(bed.a1, bed.a2, 0)
        assert first.lost == [], told(bed.a1, bed.a2)
        assert bed.a1.counter("handshake_completed") == 0

        for agent in bed.agents:
            agent.namespace.run("nft", "delete table inet test")
        await eventually(lambda: bed.a1.counter("handshake_completed"), "the tunnel is up")


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [0.4, *drill(0.05)])
async def test_a_late_notification_causes_no_packet_loss(tmp_path: Path, late_s: float) -> None:
    """Even if the peer is reset: until the tunnel is up, all packets pass through the agent."""
    async with fleet(tmp_path, 5) as bed:
        bed.server.push_delay_s = late_s
        first = await first_contact(bed.a1, bed.a2, 0)
        assert first.lost == [], told(bed.a1, bed.a2)
        assert (await first_contact(bed.a1, bed.a2, 1)).lost == []


@pytest.mark.slow
async def test_simultaneous_lookups_by_both_peers_cause_no_packet_loss(tmp_path: Path) -> None:
    async with fleet(tmp_path, 20) as bed:
        sender = bed.a1
        receiver = bed.a2
        flows = await asyncio.gather(
            first_contact(sender, receiver, 0), first_contact(receiver, sender, 1)
        )
        assert [flow.lost for flow in flows] == [[], []], told(sender, receiver)
        assert (await first_contact(sender, receiver, 0)).lost == []


@pytest.mark.slow
async def test_first_packets_are_queued_up_to_the_limit_and_the_excess_is_dropped(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, 5) as bed:
        sender = bed.a1
        receiver = bed.a2
        bed.server.silent = True
        held = asyncio.create_task(
            exchange(
                sender.namespace,
                receiver.namespace,
                receiver.eids[0],
                QUEUED + 50,
                interval_s=0.001,
            )
        )
        # Poll in a thread: this loop sends the packets, and must not wait for the agent's answers.
        await asyncio.to_thread(
            wait_until, lambda: sender.counter("queue_dropped") >= 50, "the queue overflows"
        )
        bed.server.silent = False
        flow = await held
        assert set(flow.lost) >= set(range(QUEUED, QUEUED + 50)), told(sender, receiver)
        # The other end's TUN queues 500 echoes, and drops more if its agent is not scheduled.
        assert len(flow.lost) <= 50 + QUEUED - 500, told(sender, receiver)
