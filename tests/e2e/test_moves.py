"""A flow survives a change of underlay addresses. The roaming benchmark measures the gaps."""

import asyncio

import pytest

from support.lab import Lab
from wgmap_chaos.lab.waiting import until, until_true
from wgmap_chaos.workloads.flow import Flow, OneWayFlow

pytestmark = [pytest.mark.netns, pytest.mark.one_server]

PACKETS = 20


async def wait_for_new_packets(flow: Flow) -> None:
    arrived = flow.record.echoed if isinstance(flow, OneWayFlow) else flow.record.returned
    first = len(flow.record.sent)
    await until_true(lambda: sum(number >= first for number in arrived) >= PACKETS, "packets", 60)


@pytest.mark.parametrize(
    ("moving", "kind"),
    [(["a2"], OneWayFlow), (["a1", "a2"], Flow)],
    ids=["a silent receiver moves", "both move at once"],
)
async def test_a_flow_continues_after_a_host_roams_to_another_underlay_address(
    lab: Lab, moving: list[str], kind: type[Flow]
) -> None:
    source, target = lab.file.agents[:2]

    async def is_home() -> bool:
        problems = [await lab.mapping_problem(name) for name in moving]
        return not any(problems) and lab.ping(source, target, wait_s=1.0) is not None

    def sessions_lost() -> list[int]:
        statuses = (lab.agent_status(agent) for agent in (source, target))
        return [status["counters"].get("tunnel_event_lost", 0) for status in statuses]

    lost_before = sessions_lost()
    try:
        with lab.underlay(delay_ms=20):
            for eid in target.eids:
                async with kind(source.netns, target.netns, eid, linger_s=0.2) as flow:
                    await wait_for_new_packets(flow)
                    await asyncio.gather(*(lab.movers[name].move() for name in moving))
                    await wait_for_new_packets(flow)
                # WireGuard alone recovers only by giving the session up after 15 s, if at all.
                assert sessions_lost() == lost_before, eid
    finally:
        for name in moving:
            await lab.movers[name].home()
        await until(is_home, "the agents are back at their addresses")
