"""A client resumes an event stream on any server, or is told to list again."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from support.builders.admin_cluster import WGMAP, Cluster, found, serving, wgmap
from support.builders.state_machine import ORIGIN, enrol, load_snapshot, new, register
from support.waiting import TIMEOUT_S, eventually
from wgmap.errors import GoneError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap_cluster.admin.feed import Feed
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.state import events
from wgmap_cluster.state.commands import DeleteTenant, Enrol, Note, Origin, SetPresence
from wgmap_cluster.state.rows import Presence
from wgmap_cluster.state.state import State

ACME = TenantId(7)
CLUSTER_EVENTS = 12
TENANT_EVENTS = 4


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(events, "MAX_EVENTS", CLUSTER_EVENTS)
    monkeypatch.setattr(events, "TENANT_EVENTS", TENANT_EVENTS)
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.set_tenant(ACME, name="acme")
        yield cluster


async def note(cluster: Cluster, tenant: TenantId | None, *subjects: object) -> None:
    """Cause one event for each subject."""
    for subject in subjects:
        await cluster.apply(Note("noted", str(subject), "", ORIGIN, tenant))


def end(cluster: Cluster, tenant: TenantId | None = None) -> str:
    return Feed(cluster.machine.state, tenant).end()


async def after(cluster: Cluster, position: str, tenant: str | None = None) -> list[Any]:
    chunks = cluster.api.events.stream_events(ORIGIN, tenant=tenant, last_event_id=position)
    return [json.loads(line) async for chunk in chunks for line in chunk.splitlines()]


async def twin_of(cluster: Cluster) -> Cluster:
    """Return a server that has the state from a snapshot, and has seen none of its commands."""
    twin = await found(cluster.socket.with_name("twin.sock"))
    load_snapshot(twin.machine, cluster.machine.snapshot())
    return twin


@asynccontextmanager
async def get(cluster: Cluster, path: str, position: str = "") -> AsyncIterator[Any]:
    connector = aiohttp.UnixConnector(str(cluster.socket))
    async with (
        aiohttp.ClientSession("http://localhost", connector=connector) as session,
        session.get(path, headers={"Last-Event-ID": position}) as response,
    ):
        yield response


@pytest.mark.parametrize(("number", "name"), [(None, None), (ACME, "acme")])
async def test_another_server_resumes_a_stream_after_any_event_even_within_a_batch(
    cluster: Cluster, number: TenantId | None, name: str | None
) -> None:
    start = end(cluster, number)
    peers = tuple(new(f"a{peer}", peer, f"10.66.1.{peer}/32", tenant=ACME) for peer in (1, 2))
    await cluster.apply(Enrol(peers, ORIGIN))
    await cluster.apply(
        SetPresence((Presence(PeerNumber(1), True, 0), Presence(PeerNumber(2), True, 0)))
    )
    for _ in range(2):  # A new leader repeats it.
        await cluster.apply(SetPresence((Presence(PeerNumber(2), False, 60),), wall_s=240))
    seen = await after(cluster, start, name)
    summaries = [f"{event['event']} {event['subject']}" for event in seen]
    assert summaries == ["enrolled a1", "enrolled a2", "online a1", "online a2", "offline a2"]
    assert seen[-1]["time"] == "1970-01-01T00:04:00+00:00"
    assert seen[-1]["detail"] == "last seen 1970-01-01T00:01:00+00:00"
    twin = await twin_of(cluster)
    for count, event in enumerate(seen, 1):
        assert await after(twin, event["id"], name) == seen[count:]


@pytest.mark.parametrize("query", ["", "tenant=default"])
@pytest.mark.parametrize("resource", ["peers", "mappings", "groups", "invitations"])
async def test_a_stream_resumes_from_a_listings_last_event_id_without_a_gap(
    cluster: Cluster, resource: str, query: str
) -> None:
    async with get(cluster, f"/v1/{resource}?{query}") as listing:
        position = listing.headers["Last-Event-ID"]
    await cluster.apply(enrol("a1", 1, "10.66.1.1/32"))
    async with get(cluster, f"/v1/events?follow=1&{query}", position) as stream:
        assert b'"enrolled"' in await stream.content.readline()
        await cluster.apply(register(1, 1, "10.66.1.1/32"))
        assert b'"registered"' in await stream.content.readline()


async def test_other_tenants_affect_neither_a_tenants_event_ids_nor_their_retention(
    cluster: Cluster,
) -> None:
    start = end(cluster, ACME)
    quiet = await twin_of(cluster)
    for subject in range(TENANT_EVENTS - 1):
        await note(cluster, DEFAULT_TENANT, *range(2 * CLUSTER_EVENTS))
        await note(cluster, ACME, subject)
        await note(quiet, ACME, subject)
    assert await after(cluster, start, "acme") == await after(quiet, start, "acme") != []
    for server in (cluster, quiet):
        await note(server, ACME, "one too many")
        with pytest.raises(GoneError):
            await after(server, start, "acme")


async def test_an_expired_foreign_or_malformed_event_id_gets_410_gone(cluster: Cluster) -> None:
    old = end(cluster)
    await note(cluster, DEFAULT_TENANT, *range(CLUSTER_EVENTS))
    for position in (old, end(cluster, DEFAULT_TENANT), "0-", "99-0", "9" * 5000, "nonsense"):
        for follow in (0, 1):
            async with get(cluster, f"/v1/events?follow={follow}", position) as response:
                assert response.status == 410
    ended = await wgmap(cluster, "events", "--follow", f"--after={old}")
    assert ended.code == 1
    assert "list again" in ended.err


async def test_an_event_id_is_invalid_for_a_tenant_recreated_with_the_same_name(
    cluster: Cluster,
) -> None:
    stream = cluster.api.events.stream_events(ORIGIN, follow=True, tenant="acme")
    position = json.loads(await anext(stream))["id"]
    await cluster.apply(DeleteTenant(ACME, ORIGIN))
    await cluster.set_tenant(ACME, name="acme")
    assert [json.loads(chunk)["event"] async for chunk in stream] == ["dropped"]
    assert [event["event"] for event in cluster.api.events.recent(ACME)] == ["tenant added"]
    with pytest.raises(GoneError):
        await after(cluster, position, "acme")


async def test_an_event_id_is_invalid_in_a_log_that_has_lost_that_event(cluster: Cluster) -> None:
    survivor = await twin_of(cluster)
    await note(cluster, ACME, "lost")
    await note(survivor, ACME, "another")
    with pytest.raises(GoneError):
        await after(survivor, end(cluster))


async def test_a_lagging_server_catches_up_before_it_resumes_a_stream(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = await twin_of(cluster)
    await note(cluster, ACME, "new")

    async def read_barrier(_: float) -> int:
        await note(slow, ACME, "new")
        return slow.machine.index

    monkeypatch.setattr(slow.log, "read_barrier", read_barrier)
    assert await after(slow, end(cluster)) == []


async def test_a_server_without_a_quorum_ends_and_refuses_remote_event_streams(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.admin.api.events.KEEPALIVE_S", 0)
    remote = Origin("ms1", "token crm", "", address="192.0.2.9")
    stream = cluster.api.events.stream_events(remote, follow=True, tenant="acme")
    async with aclosing(stream):
        position = json.loads(await anext(stream))["id"]
        assert await anext(stream) == b"\n"
        cluster.fresh = False
        monkeypatch.setattr(cluster.log, "read_barrier", lambda _: asyncio.sleep(0))
        assert await anext(stream, None) is None
    with pytest.raises(UnavailableError):
        await after(cluster, position, "acme")


async def test_the_state_retains_exactly_the_events_of_the_cluster_and_tenant_feeds(
    cluster: Cluster,
) -> None:
    random = Random(1)
    state = cluster.machine.state
    for _ in range(300):
        tenant = random.choice([7, 8, 9])
        match random.randrange(4):
            case 0:
                await cluster.apply(DeleteTenant(TenantId(tenant), ORIGIN))
            case 1:
                await cluster.set_tenant(tenant)
            case _:
                await note(
                    cluster, random.choice([None, TenantId(tenant)]), *range(random.randrange(15))
                )
        copy = State()
        for row in random.sample(list(state.events.values()), len(state.events)):
            copy.put(row)
        feeds = {owner: Feed(state, owner).last(99) for owner in (None, *map(TenantId, (7, 8, 9)))}
        assert feeds == {owner: Feed(copy, owner).last(99) for owner in feeds}
        assert set(state.events.values()) == set().union(*feeds.values())
        assert len(feeds[TenantId(tenant)]) <= (
            TENANT_EVENTS if state.tenant(TenantId(tenant)) else 0
        )


@pytest.mark.slow
async def test_events_follow_prints_each_event_once_across_server_restarts(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "admin.sock")
    server = AdminServer(cluster.api, cluster.socket)
    await server.start()
    arguments = "events", "--follow", "--json", "--tenant=default"
    process = await asyncio.create_subprocess_exec(
        WGMAP, *arguments, env={"WGMAP_SOCKET": str(cluster.socket)}, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    try:
        await eventually(lambda: cluster.api.events.open_streams.total() == 1)
        for subject in ("first", "second"):
            await server.stop()
            await note(cluster, DEFAULT_TENANT, subject)
            server = AdminServer((await twin_of(cluster)).api, cluster.socket)
            await server.start()
            line = await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)
            assert json.loads(line)["subject"] == subject
    finally:
        await server.stop()
        process.terminate()
        await process.wait()
