"""``cache.enforce_max_age`` on a real host. ``tests/sim/test_bound.py`` has its decisions."""

import json
import signal
from pathlib import Path

import pytest

from support.flows import flow
from support.processes.fleet import contact, fleet, keeps_flowing
from support.waiting import eventually

pytestmark = [pytest.mark.netns, pytest.mark.slow]

DAY_S = 86_400
DEAFEN = (
    "add table inet deaf; add chain inet deaf input {{ type filter hook input priority 0; }};"
    ' add rule inet deaf input iifname "{interface}" drop'
)


@pytest.mark.guarantee
async def test_enabling_max_age_cuts_no_tunnel_and_a_start_after_max_age_removes_the_tunnel(
    tmp_path: Path,
) -> None:
    async with fleet(tmp_path, 0) as bed:
        host = bed.a1
        state = host.directory / "state" / "state.json"
        await contact(bed)
        async with flow(host.namespace, bed.a2.namespace, bed.a2.eids[0]) as going:
            host.write_config([bed.server], {"cache": {"enforce_max_age": True}})
            assert host.process is not None
            host.process.send_signal(signal.SIGHUP)
            await eventually(lambda: json.loads(state.read_text())["ages"], "the age is saved")
            await keeps_flowing(going)
        assert going.lost == []

        host.kill()
        saved = json.loads(state.read_text())
        saved["ages"]["peers"]["age_s"] = DAY_S
        state.write_text(json.dumps(saved))
        host.namespace.run("nft", DEAFEN.format(interface=host.control))
        host.spawn()
        await eventually(lambda: "rights of peers have expired" in host.log(), "it is logged")
        assert host.counter("now.rights_expired") == 1
        assert host.namespace.run("wg", "show", host.data, "peers").strip() == ""
