"""Root on the map server gives a peer's address to its own host, on real hosts.

The simulator has the attacks that need a server with changed code.
"""

import asyncio
from pathlib import Path

import pytest

from support.lab import execute, program, running_lab
from wgmap.protocol.trust import RejectionReason
from wgmap_chaos.lab.waiting import until_true
from wgmap_chaos.workloads import thief
from wgmap_chaos.workloads.flow import Flow

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]


async def test_a_compromised_server_fools_only_the_host_that_joined_without_a_signature(
    tmp_path: Path,
) -> None:
    options = ("--signed", "--patient", "--servers=1", "--agents=2", "--hosts=2")
    with running_lab(tmp_path, *options) as lab:
        web, db = lab.file.agents
        impostor, unsigned = lab.file.hosts
        assert lab.ping(web, db) is not None
        await asyncio.gather(
            asyncio.to_thread(thief.add_unsigned, lab, unsigned),
            asyncio.to_thread(thief.impersonate, lab, db, impostor),
        )

        async with Flow(unsigned.netns, impostor.netns, db.eids[0]) as control:
            await until_true(lambda: bool(control.record.returned), "the thief answers for db")

        reading = Flow(web.netns, impostor.netns, db.eids[0])
        forging = Flow(impostor.netns, web.netns, web.eids[0])
        await asyncio.gather(
            thief.send_until_rejected(lab, web, reading),
            thief.send_until_rejected(lab, web, forging),
        )
        assert (len(reading.record.echoed), len(forging.record.echoed)) == (0, 0)

        trace = execute(program("wgmap-agent"), f"--socket={web.socket}", "trace", str(db.eids[0]))
        assert RejectionReason.UNSIGNED.explanation in trace.stdout, trace.stdout
