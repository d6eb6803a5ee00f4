"""Agents with each WireGuard backend. They prefer the kernel's if it exists."""

import asyncio
from pathlib import Path

import pytest

from support.builders.policies import rule
from support.connections import Outcome, attempt, never_limit_icmp
from support.flows import exchange
from support.processes.fleet import fleet
from support.waiting import TIME_SCALE, eventually
from wgmap.wg import probe
from wgmap.wg.interface import Backend

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900 * TIME_SCALE)]


async def skip_unless_chosen(backend: Backend) -> None:
    chosen = await probe.choose()
    if chosen.name != backend.name:
        pytest.skip(f"agents of this machine take WireGuard from: {chosen.name}")


async def test_first_contact_works_over_ipv4_and_ipv6(backend: Backend, tmp_path: Path) -> None:
    await skip_unless_chosen(backend)
    async with fleet(tmp_path, 0) as bed:
        link = bed.a1.namespace.ip("-d", "link", "show", bed.a1.data)
        assert ("wireguard" in link) is (backend.name == "kernel"), link
        for family in (0, 1):
            flow = await exchange(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[family], 10, 0.1)
            assert flow.lost == [], (bed.a1.status()["counters"], bed.a2.status()["counters"])
        await eventually(lambda: bed.a1.counter("handshake_completed"), bed.a1.log)


@pytest.mark.guarantee
@pytest.mark.slow
async def test_grants_are_enforced_in_both_families(backend: Backend, tmp_path: Path) -> None:
    await skip_unless_chosen(backend)
    async with fleet(tmp_path, 0, policy=rule("dns", "*", "*", "udp/53")) as bed:
        ends = bed.a1.namespace.name, bed.a2.namespace.name
        never_limit_icmp(ends[1])
        for _ in ("as early packets", "in the tunnel"):
            for address in map(str, bed.a2.eids[:2]):
                assert (
                    await asyncio.to_thread(attempt, *ends, address, "udp/54") is Outcome.PROHIBITED
                )
                assert await asyncio.to_thread(attempt, *ends, address, "udp/53") is Outcome.ARRIVED
            await eventually(lambda: [peer["state"] for peer in bed.a1.status()["peers"]] == ["up"])
