"""SIGHUP reloads a running agent's configuration without losing a packet."""

import os
import re
import signal
from pathlib import Path

import pytest

from support.flows import exchange, flow
from support.lanes import drill, slow
from support.owned_twins import owner_of
from support.processes.agents import AgentHost
from support.processes.fleet import Fleet, fleet
from support.processes.map_server import OVERLAY
from support.waiting import eventually
from wgmap.net.nftables.owner import owned_name
from wgmap_agent.host.firewall.table import table_name

pytestmark = pytest.mark.netns


def hang_up(agent: AgentHost) -> None:
    assert agent.process is not None
    os.kill(agent.process.pid, signal.SIGHUP)


def edit(agent: AgentHost, old: str, new: str) -> None:
    text = agent.config.read_text()
    assert old in text
    agent.config.write_text(text.replace(old, new, 1))


def reloads(agent: AgentHost) -> int:
    return agent.log().count("reloading")


def twin_owner(agent: AgentHost) -> str:
    """Return the netlink socket that owns the twin (flush-proof copy) of an agent's table."""
    assert agent.process is not None
    return owner_of(agent.namespace, agent.process.pid, owned_name(table_name(agent.tun)))


async def contact(bed: Fleet, family: int) -> None:
    answers = await exchange(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[family], 5)
    assert answers.lost == []


@pytest.mark.parametrize(("delay_ms", "family"), [(20, 0), *slow((0, 1)), *drill((0, 0), (20, 1))])
async def test_a_reload_drops_no_packet(tmp_path: Path, delay_ms: int, family: int) -> None:
    """An established flow continues, and first packets to a new destination arrive."""
    async with fleet(tmp_path, delay_ms, count=3) as bed:
        await contact(bed, family)
        assert bed.a1.process is not None
        pid = bed.a1.process.pid
        owner = twin_owner(bed.a1)
        edit(bed.a1, "[agent]", "[agent]\nidle_timeout_s = 1234.0")
        async with flow(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[family]) as going:
            hang_up(bed.a1)
            unknown = bed.agents[2]
            target = unknown.eids[family]
            answers = await exchange(bed.a1.namespace, unknown.namespace, target, 20)
            await eventually(lambda: reloads(bed.a1) == 1)
            await eventually(lambda: bed.a1.status()["registered"])
        assert going.lost == []
        assert answers.lost == []
        assert bed.a1.process.pid == pid
        assert twin_owner(bed.a1) == owner, "the owned table would have ended with its socket"
        assert bed.a1.process.poll() is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "what"),
    [
        ("[agent]", "[agent]\nwrong = 1", "agent.wrong"),
        ("[tun]\ninterface = ", '[tun]\ninterface = "x', ""),
    ],
)
async def test_a_configuration_that_cannot_be_reloaded_leaves_the_agent_unchanged(
    tmp_path: Path, old: str, new: str, what: str
) -> None:
    async with fleet(tmp_path, 0) as bed:
        edit(bed.a1, old, new)
        hang_up(bed.a1)
        await eventually(lambda: bool(re.search("reload failed", bed.a1.log())))
        assert what in bed.a1.log()
        assert reloads(bed.a1) == 0
        await contact(bed, 0)


@pytest.mark.slow
async def test_other_prefixes_are_used_after_a_reload(tmp_path: Path) -> None:
    """A prefix that is removed from the overlay loses its route."""
    async with fleet(tmp_path, 0, sections={"agent": {"overlay": OVERLAY}}) as bed:
        edit(bed.a1, '"fd88::/16"', '"fd88::/16", "fd99::/16"')
        routes = ("-6", "route", "show", "table", "all", "fd99::/16")
        assert bed.a1.data not in bed.a1.namespace.ip(*routes)
        hang_up(bed.a1)
        await eventually(lambda: bed.a1.data in bed.a1.namespace.ip(*routes))
        edit(bed.a1, ', "fd99::/16"', "")
        hang_up(bed.a1)
        await eventually(lambda: bed.a1.data not in bed.a1.namespace.ip(*routes))
        await contact(bed, 1)
