"""Steady test flows: their counters, their pacing after a stall, and their loss history."""

import asyncio
import itertools
import time
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from support.netns import Namespace, netbed
from support.waiting import eventually
from wgmap_chaos.faults.packet_loss import Loss, losing
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Flow as Recorded
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.workloads import probes, traffic
from wgmap_chaos.workloads.flow import FLOW_PORT, Flow
from wgmap_chaos.workloads.worker import Worker

pytestmark = [pytest.mark.netns, pytest.mark.slow]

RATE, LATE_S = 50.0, 1.0


@pytest.fixture
def ends() -> Iterator[tuple[Namespace, Namespace]]:
    with netbed("wg") as bed:
        left, right = bed.namespace("l"), bed.namespace("r")
        bed.veth(left, right, ["192.0.2.1/24"], ["192.0.2.2/24", "2001:db8:6::2/64"])
        yield left, right


async def test_a_stalled_flow_does_not_catch_up_with_a_burst(
    ends: tuple[Namespace, Namespace],
) -> None:
    left, right = ends
    async with Flow(left.name, right.name, ip_address("192.0.2.2"), rate=RATE) as flow:
        await came_back(flow, 10)
        stalled = time.monotonic()
        time.sleep(LATE_S)  # noqa: ASYNC251  # this is the fault: the whole process stands still
        await came_back(flow, len(flow.record.sent) + 10)
    after = [at for at in flow.record.sent if at >= stalled]
    soon = [at for at in after if at < stalled + LATE_S + 3 / RATE]
    assert len(soon) <= 5, "not the fifty that were due"
    assert flow.record.lost == []
    assert flow.record.longest_gap_s >= LATE_S - 0.1
    assert all(a <= b for a, b in itertools.pairwise(flow.record.sent))


async def came_back(flow: Flow, count: int) -> None:
    async with asyncio.timeout(20):
        while len(flow.record.returned) < count:  # noqa: ASYNC110  # counted by a callback
            await asyncio.sleep(0.01)


async def test_the_history_has_exactly_the_packets_that_were_lost(
    ends: tuple[Namespace, Namespace],
) -> None:
    left, right = ends
    flow = Recorded(name="flow", source="a1", target="a2", interval_s=1 / RATE)
    course = traffic.Course(flow, (left.name, right.name), ip_address("192.0.2.2"), FLOW_PORT)
    history = History()
    with losing(Loss(right.name, port(right), f"udp dport {FLOW_PORT}", 10)):
        async with traffic.flowing([course], history.add):
            log = history.flows["flow"]
            await eventually(lambda: len(log.arrived) > RATE, "several records of packets")
    assert list(log.bursts(until=log.last_passed())) == [log.sent[:10]]


def port(namespace: Namespace) -> str:
    return namespace.ip("-o", "link", "show", "type", "veth").split()[1].partition("@")[0]


async def test_a_worker_that_does_not_start_is_an_error() -> None:
    with pytest.raises(LabError, match="does not start"):
        await Worker.start(probes.__name__, ["no plan"])
