"""Tunnels come up while servers fail. The failover benchmark measures how fast."""

import asyncio

import pytest

from support.lab import Lab
from support.lanes import drill, slow
from support.processes.reconfigure import reconfigured
from support.waiting import wait_until
from wgmap_chaos.faults import networks, servers
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.workloads import first_packet
from wgmap_chaos.workloads.flow import Flow

pytestmark = pytest.mark.netns

CONTACTS = 4
UNANSWERED_S = 3.0
CASES = [
    ("killed", 20),
    *slow(("black-holed", 20), ("stopped", 0), ("slow", 20)),
    *drill(("killed", 0)),
]


FAULTS = {
    "killed": servers.one_killed,
    "black-holed": networks.black_holed,
    "stopped": servers.paused,
    "slow": networks.slowed,
}


def response_age_s(lab: Lab, agent: AgentEntry, server: str) -> float:
    """Return the seconds since a server last responded, according to the agent's status."""
    ages = {row["name"]: row["last_response_s"] for row in lab.agent_status(agent)["servers"]}
    return float(ages[server] or 0)


@pytest.mark.parametrize(("fault", "delay_ms"), CASES)
async def test_no_first_contact_is_lost_when_the_preferred_server_fails(
    lab: Lab, fault: str, delay_ms: int
) -> None:
    source, target = lab.file.agents[:2]
    with lab.underlay(delay_ms=delay_ms):
        lab.wait_until_healthy()
        assert None not in first_packet.cold_pings_ms(source, target, CONTACTS)
        server = lab.preferred_server(source).name
        async with FAULTS[fault](lab, server):
            assert None not in first_packet.cold_pings_ms(source, target, CONTACTS)
            if fault != "slow":
                wait_until(lambda: response_age_s(lab, source, server) > 1, "silence is reported")


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [20, *drill(0)])
async def test_one_server_of_three_is_enough_for_contacts(lab: Lab, delay_ms: int) -> None:
    source, target = lab.file.agents[:2]
    with lab.underlay(delay_ms=delay_ms):
        lab.wait_until_healthy()
        assert None not in first_packet.cold_pings_ms(source, target, CONTACTS)
        preferred = lab.preferred_server(source).name
        other = next(name for name in lab.server_names if name != preferred)
        async with servers.killed(lab, [preferred, other]):
            assert None not in first_packet.cold_pings_ms(source, target, CONTACTS)


@pytest.mark.slow
async def test_the_status_does_not_show_a_silent_server_as_preferred(lab: Lab) -> None:
    """A silent server is no longer preferred, and is reported as silent until it responds."""
    lab.wait_until_healthy()
    agent, other = lab.file.agents[:2]
    server = lab.preferred_server(agent).name
    async with servers.paused(lab, server):
        # A refresh may have passed the turn to another server, so each server gets a lookup.
        assert None not in first_packet.cold_pings_ms(agent, other, len(lab.server_names))
        wait_until(lambda: lab.preferred_server(agent).name != server, "another is preferred")
        wait_until(lambda: response_age_s(lab, agent, server) > 2, "its silence is reported")
    wait_until(lambda: response_age_s(lab, agent, server) < 2, "it responds again", 60.0)


@pytest.mark.slow
@pytest.mark.parametrize("family", [0, *drill(1)], ids=["ipv4", "ipv6"])
async def test_without_any_server_tunnels_continue_and_new_destinations_are_refused(
    lab: Lab, family: int
) -> None:
    """The packet to a new destination is held for the configured time, and only then refused."""
    source, target = lab.file.agents[:2]
    unknown = first_packet.UNKNOWN_EIDS[family]
    with reconfigured(lab, [source], agent={"lookup_timeout_s": UNANSWERED_S}):
        lab.wait_until_healthy()
        assert lab.ping(source, target, target.eids[family]) is not None
        flow = Flow(source.netns, target.netns, target.eids[family], linger_s=8.0)
        async with servers.killed(lab, lab.server_names), flow:
            held_s = await asyncio.to_thread(first_packet.unreachable_after_s, source, unknown, 20)
    assert flow.record.sent
    assert flow.record.lost == []
    assert held_s is not None
    assert held_s > UNANSWERED_S * 0.9
