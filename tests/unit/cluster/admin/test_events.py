"""The event stream: its contents and its limits. ``test_event_positions.py`` resumes streams."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

import aiohttp
import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import STALENESS_S, Cluster, config, found, serving
from support.builders.state_machine import load_snapshot, set_peer
from support.waiting import TIMEOUT_S, eventually
from wgmap.errors import GoneError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap_cluster.admin import recent
from wgmap_cluster.admin.api.events import MAX_PER_CALLER
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.api.route import Chunks
from wgmap_cluster.state.commands import Expire, Origin, Renew
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.proposer import Proposer

READER = Origin("ms1", "token grafana", "")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.0/24"))
        yield cluster


def events_of(cluster: Cluster) -> list[tuple[str, str, str]]:
    return [
        (event["event"], event["subject"], event["detail"]) for event in cluster.api.events.recent()
    ]


async def test_registration_withdrawal_and_expiry_cause_events_but_renewals_do_not(
    cluster: Cluster,
) -> None:
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32", ttl=1))
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32", ttl=1))
    await cluster.apply(Renew((PeerNumber(1),)))
    await cluster.apply(state_machine.register(1, 2, "10.66.1.1/32", ttl=0))
    await cluster.apply(Expire(9.0))
    await cluster.apply(Renew((PeerNumber(1),)))
    await cluster.apply(state_machine.register(1, 3, "10.66.1.1/32", ttl=1))
    await cluster.apply(Expire(999.0, (PeerNumber(1),)))
    await cluster.apply(set_peer(cluster.machine, "a1", new_name="b1"))
    assert [each for each in events_of(cluster) if "leader" not in each[0]][2:-1] == [
        ("registered", "a1", "10.66.1.1/32"),
        ("withdrawn", "a1", "10.66.1.1/32"),
        ("registered", "a1", "10.66.1.1/32"),
        ("expired", "a1", "10.66.1.1/32"),
    ]


async def test_a_registration_has_the_time_of_its_proposal(cluster: Cluster) -> None:
    proposer = Proposer("ms1", cluster.log)
    before = proposer.origin().wall
    await proposer.propose(state_machine.register(1, 1, "10.66.1.1/32"))
    event = list(cluster.api.events.recent(DEFAULT_TENANT))[-1]
    assert event["event"] == "registered"
    assert event["time"] >= before


async def first_poll(cluster: Cluster) -> None:
    await eventually(lambda: cluster.api.events._has_polled)


async def observe_an_election(cluster: Cluster) -> None:
    await first_poll(cluster)
    cluster.log.leader = "ms2"
    await eventually(lambda: ("leader elected", "ms2", "after ms1") in events_of(cluster))


async def test_electing_and_losing_a_leader_cause_events(cluster: Cluster) -> None:
    await first_poll(cluster)
    assert not cluster.api.events.observations
    cluster.log.leader = None
    await eventually(lambda: events_of(cluster)[-1] == ("leader lost", "", "after ms1"))
    cluster.log.leader = "ms2"
    await eventually(lambda: events_of(cluster)[-1] == ("leader elected", "ms2", ""))


async def test_open_streams_are_limited_per_caller_and_not_globally(cluster: Cluster) -> None:
    hub = cluster.api.events
    async with AsyncExitStack() as held:
        for number in range(100):
            caller = Origin("ms1", f"token {number}", "")
            for _ in range(MAX_PER_CALLER):
                first = await held.enter_async_context(
                    aclosing(hub.stream_events(caller, follow=True))
                )
                assert b"started" in await anext(first)
            with pytest.raises(UnavailableError, match="close one"):
                await anext(hub.stream_events(caller, follow=True))
    assert hub.open_streams.total() == 0


async def test_events_and_charts_survive_a_restart(cluster: Cluster, tmp_path: Path) -> None:
    await observe_an_election(cluster)
    cluster.api.history.take_sample()
    recent.save(cluster.api, tmp_path)

    copy = Machine()  # A new admin process gets the whole state, and none of the earlier changes.
    load_snapshot(copy, cluster.machine.snapshot())
    api = AdminApi(config("ms1", STALENESS_S), copy, cluster.log, cluster.log, cluster.note)
    recent.load(api, tmp_path)
    assert list(api.events.recent()) == list(cluster.api.events.recent())
    assert api.history.list_samples() == cluster.api.history.list_samples() != []


async def test_a_saved_events_file_is_ignored_if_corrupt_or_from_another_cluster(
    cluster: Cluster, tmp_path: Path
) -> None:
    await observe_an_election(cluster)
    recent.save(cluster.api, tmp_path)
    other = await found(tmp_path / "other.sock")
    other.machine.state.put(replace(other.machine.state.cluster, id=b"o" * 16))
    recent.load(other.api, tmp_path)
    (tmp_path / recent.FILE).write_text('{"events": 1')
    recent.load(other.api, tmp_path)
    assert not other.api.events.observations


async def test_a_stream_delivers_json_lines_and_ends_when_the_server_stops(tmp_path: Path) -> None:
    async with serving(tmp_path / "admin.sock") as cluster:
        connector = aiohttp.UnixConnector(str(cluster.socket))
        session = aiohttp.ClientSession("http://localhost", connector=connector)
        response = await session.get("/v1/events?follow=1")
        assert response.content_type == "application/jsonl"
        await eventually(lambda: cluster.api.events.open_streams.total() == 1)
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.0/24"))
        lines: list[dict[str, str]] = []
        while not any(line.get("event") == "enrolled" for line in lines):
            lines.append(json.loads(await response.content.readline()))
    async with asyncio.timeout(TIMEOUT_S), session:
        await response.content.read()
        response.close()
    assert cluster.api.events.open_streams.total() == 0


async def test_a_restore_is_one_event_and_invalidates_old_event_ids(
    cluster: Cluster, tmp_path: Path
) -> None:
    chunks = [chunk async for chunk in cluster.api.backups.take_backup(state_machine.ORIGIN)]

    async def body() -> Chunks:
        yield json.dumps({"digest": "d" * 64}).encode() + b"\n"
        for chunk in chunks:
            yield chunk

    async with serving(tmp_path / "other.sock") as other:
        position = next(other.api.events.recent())["id"]
        await other.api.backups.restore(body(), state_machine.ORIGIN)
        kinds = [event for event, _, _ in events_of(other) if event != "leader elected"]
        assert kinds == ["cluster created", "restored"]
        for earlier in (position, next(cluster.api.events.recent())["id"]):
            with pytest.raises(GoneError):
                await anext(other.api.events.stream_events(READER, last_event_id=earlier))


async def test_a_server_becoming_unreachable_or_reachable_causes_an_event(cluster: Cluster) -> None:
    await first_poll(cluster)
    cluster.log.lose("ms3")
    await eventually(lambda: events_of(cluster)[-1] == ("unreachable", "ms3", ""))
    cluster.log.hear("ms3", 1)
    await eventually(lambda: events_of(cluster)[-1] == ("reachable", "ms3", ""))
