"""An agent rotates its data key under traffic, and is killed during a rotation."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from support.flows import exchange, flow
from support.processes.agents import AgentHost
from support.processes.fleet import Fleet, contact, fleet, keeps_flowing
from support.waiting import eventually
from wgmap_agent.host.store import DATA_KEY
from wgmap_chaos.workloads.flow import FlowRecord

pytestmark = pytest.mark.netns


async def rotate(agent: AgentHost) -> str:
    """Begin a rotation of the data key, and return the new key."""
    text = await asyncio.to_thread(agent.ask, "rotate-key", "--json")
    key: str = json.loads(text)["key"]
    return key


def data_key(agent: AgentHost) -> str:
    """Return the public key of the data interface."""
    return agent.namespace.run("wg", "show", agent.data, "public-key", check=False).strip()


async def rotated(agent: AgentHost, key: str) -> None:
    """Wait until the data interface has this key."""

    async def has_key() -> bool:
        return await asyncio.to_thread(data_key, agent) == key  # the flows need the event loop

    await eventually(has_key, agent.log)


def data_peer(agent: AgentHost) -> str:
    [peer] = agent.status()["peers"]
    key: str = peer["key"]
    return key


@asynccontextmanager
async def flows(bed: Fleet) -> AsyncIterator[tuple[FlowRecord, FlowRecord]]:
    """Run an IPv4 flow in one direction and an IPv6 flow in the other, around the block."""
    async with (
        flow(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[0]) as there,
        flow(bed.a2.namespace, bed.a1.namespace, bed.a1.eids[1]) as back,
    ):
        await asyncio.gather(keeps_flowing(there), keeps_flowing(back))
        yield there, back
        await asyncio.gather(keeps_flowing(there), keeps_flowing(back))


async def test_an_established_flow_loses_no_packet_during_a_key_rotation(tmp_path: Path) -> None:
    """``test_rotation_series.py`` has the other cases."""
    async with fleet(tmp_path, 20) as bed:
        await contact(bed)
        for _ in range(2):
            async with flows(bed) as (there, back):
                key = await rotate(bed.a1)
                await rotated(bed.a1, key)
            assert (there.lost, back.lost) == ([], [])
            await eventually(lambda: data_peer(bed.a2) == key, bed.a2.log)  # noqa: B023


STEPS_S = (0.0, 0.15)


@pytest.mark.guarantee
@pytest.mark.slow
@pytest.mark.parametrize("after_s", STEPS_S)
async def test_an_agent_killed_during_a_key_rotation_ends_with_one_key_and_its_tunnels(
    tmp_path: Path, after_s: float
) -> None:
    """The delays aim at two moments: the new key is only on disk, or it is registered."""
    async with fleet(tmp_path, 20) as bed:
        a1 = bed.a1
        a2 = bed.a2
        await contact(bed)
        key = await rotate(a1)
        await asyncio.sleep(after_s)  # The agent must survive a kill at any moment.
        await asyncio.to_thread(a1.kill)
        await asyncio.to_thread(a1.start)
        await rotated(a1, key)
        for source, target in ((a1, a2), (a2, a1)):
            for eid in target.eids:
                sent = await exchange(source.namespace, target.namespace, eid, 20)
                assert sent.lost == [], a1.log() + a2.log()
        assert data_peer(a2) == key


@pytest.mark.slow
async def test_an_unannounced_key_change_is_detected_when_the_peer_stops_answering(
    tmp_path: Path,
) -> None:
    """The peer loses its key and its interfaces, and the server has no subscriber to notify."""
    async with fleet(tmp_path, 20) as bed:
        a1 = bed.a1
        a2 = bed.a2
        await contact(bed)
        before = data_peer(a1)
        bed.server.lose_subscriptions()
        await asyncio.to_thread(a2.kill)
        await asyncio.to_thread(a2.ask, "down", "--config", str(a2.config))
        (a2.directory / "state" / DATA_KEY).unlink()
        await asyncio.to_thread(a2.start)
        bed.server.lose_subscriptions()
        async with flow(a1.namespace, a2.namespace, a2.eids[0], late_s=0) as traffic:
            await keeps_flowing(traffic)
        # Early packets flow before the tunnel has the new key.
        await eventually(lambda: data_peer(a1) != before, a1.log)
        assert (await exchange(a2.namespace, a1.namespace, a1.eids[1], 10)).lost == []
