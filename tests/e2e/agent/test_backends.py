"""First contact with each WireGuard backend. Agents prefer the kernel's if it exists."""

from pathlib import Path

import pytest

from support.flows import exchange
from support.processes.fleet import fleet
from support.waiting import TIME_SCALE
from wgmap.wg import probe
from wgmap.wg.device import Backend

pytestmark = [pytest.mark.netns, pytest.mark.timeout(900 * TIME_SCALE)]


async def test_first_contact_in_both_families(backend: Backend, tmp_path: Path) -> None:
    chosen = await probe.choose()
    if chosen.name != backend.name:
        pytest.skip(f"agents of this machine take WireGuard from: {chosen.name}")
    async with fleet(tmp_path, 0) as bed:
        link = bed.a1.namespace.ip("-d", "link", "show", bed.a1.data)
        assert ("wireguard" in link) is (backend.name == "kernel"), link
        for family in (0, 1):
            flow = await exchange(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[family], 10, 0.1)
            assert flow.lost == [], (bed.a1.status()["counters"], bed.a2.status()["counters"])
        assert bed.a1.counter("handshake_completed") >= 1
