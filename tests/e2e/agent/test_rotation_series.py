"""Data keys are rotated under flows, one rotation after another, with real map servers.

CI runs the hardest case briefly. WGMAP_ROTATIONS=N runs all eight cases with N rotations each
(``make test-long SUITE=rotations``).
"""

import asyncio
import logging
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from itertools import product
from typing import Any

import pytest

from support.lab import Lab, running_lab
from support.processes.fleet import keeps_flowing
from support.processes.reconfigure import reconfigured
from support.waiting import TIMEOUT_S, eventually
from wgmap.errors import WgmapError
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.workloads.flow import Flow, FlowRecord

IS_LONG = "WGMAP_ROTATIONS" in os.environ
ROTATIONS = int(os.environ.get("WGMAP_ROTATIONS", "6"))  # When both ends rotate, that counts once.
SERVERS = 3 if IS_LONG else 1
PAIRS = 4 if IS_LONG else 1  # They share the rotations, side by side.
# The number of ends that rotate, early packets, and the one-way delay in ms.
CASES = list(product((1, 2), ("on", "off"), (0, 20))) if IS_LONG else [(2, "on", 20)]

pytestmark = [
    pytest.mark.netns,
    pytest.mark.slow,
    pytest.mark.timeout(900 + 5 * ROTATIONS),
]
log = logging.getLogger(__name__)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    options = f"--servers={SERVERS}", f"--agents={2 * PAIRS}", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as running:
        yield running


async def ask(agent: AgentEntry, operation: str) -> dict[str, Any]:
    """Query an agent from a thread, because the flows need the event loop."""
    return await asyncio.to_thread(request, agent.socket, {"op": operation})


async def rotate(agent: AgentEntry) -> str:
    """Begin a rotation as soon as the agent has finished the last one, and return the new key."""
    errors: list[WgmapError] = []

    async def begin() -> str | None:
        try:
            return str((await ask(agent, "rotate"))["key"])
        except WgmapError as error:
            errors.append(error)
            return None

    return await eventually(begin, lambda: f"{agent.name} rotates: {errors[-1]}")


async def wait_until_up(agent: AgentEntry, key: str | None) -> None:
    """Wait until an agent's only tunnel is up, and has this key of the peer if one is given."""

    async def is_up() -> bool:
        peers = (await ask(agent, "status"))["peers"]
        return any(peer["state"] == "up" and key in (None, peer["key"]) for peer in peers)

    await eventually(is_up, f"the tunnel of {agent.name} is up with the key {key}")


async def rotate_pair(pair: Sequence[AgentEntry], ends: int, count: int) -> list[FlowRecord]:
    """Rotate ``count`` times, under an IPv4 flow in one direction and an IPv6 flow in the other."""
    first, second = pair
    async with (
        Flow(first.netns, second.netns, second.eids[0], linger_s=TIMEOUT_S / 6) as there,
        Flow(second.netns, first.netns, first.eids[1], linger_s=TIMEOUT_S / 6) as back,
    ):
        for agent in pair:
            await wait_until_up(agent, None)
        for number in range(count):
            if ends == 2:
                first_key, second_key = await asyncio.gather(rotate(first), rotate(second))
                await wait_until_up(second, first_key)
                await wait_until_up(first, second_key)
            else:
                # The ends take turns, and their keys are random, so either may be the lower one.
                rotating, other = (first, second) if number % 2 else (second, first)
                await wait_until_up(other, await rotate(rotating))
                await wait_until_up(rotating, None)
        await asyncio.gather(keeps_flowing(there.record), keeps_flowing(back.record))
    return [there.record, back.record]


def total(lab: Lab, counter: str) -> int:
    return sum(lab.agent_status(agent)["counters"].get(counter, 0) for agent in lab.file.agents)


@pytest.mark.drill
@pytest.mark.parametrize(("ends", "early", "delay_ms"), CASES)
async def test_repeated_key_rotations_under_traffic_lose_no_packet_with_early_packets(
    lab: Lab, ends: int, early: str, delay_ms: int
) -> None:
    agents = lab.file.agents
    without_early = reconfigured(lab, agents, agent={"early_packets": False})
    count = math.ceil(ROTATIONS / PAIRS)
    with without_early if early == "off" else nullcontext(), lab.underlay(delay_ms=delay_ms):
        alone_before = total(lab, "handshake_resets_alone")
        pairs = [agents[start : start + 2] for start in range(0, len(agents), 2)]
        results = await asyncio.gather(*(rotate_pair(pair, ends, count) for pair in pairs))
        alone = total(lab, "handshake_resets_alone") - alone_before
    flows = [flow for result in results for flow in result]
    lost = sum(len(flow.lost) for flow in flows)
    report = (
        f"{count * PAIRS} rotations of {ends} end(s), early packets {early}, {delay_ms} ms: "
        f"{lost} of {sum(len(flow.sent) for flow in flows)} packets lost, {alone} resets alone, "
        f"longest gap {max(flow.longest_gap_s for flow in flows):.2f} s"
    )
    log.info(report)
    assert alone == 0, report
    if early == "on":  # Without early packets, loss is only reported.
        assert lost == 0, report
