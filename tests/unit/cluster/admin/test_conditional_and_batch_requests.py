"""The admin API's conditional requests, batches, log positions and streamed responses."""

import asyncio
import io
import json
from collections.abc import AsyncIterator
from hashlib import sha256
from pathlib import Path

import aiohttp
import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, serving
from support.builders.state_machine import revision
from support.waiting import TIMEOUT_S, eventually
from wgmap.identifiers import PeerNumber
from wgmap.net import unix_streams
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api.revocations import MAX_REVOCATIONS
from wgmap_cluster.log.interface import Proposal
from wgmap_cluster.state.commands import Command, Enrol, Revoke, encode

Http = aiohttp.ClientSession


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.0/24"))
        yield cluster


@pytest.fixture
async def http(cluster: Cluster) -> AsyncIterator[Http]:
    connector = aiohttp.UnixConnector(str(cluster.socket))
    async with aiohttp.ClientSession("http://localhost", connector=connector) as session:
        yield session


async def test_a_patch_succeeds_with_the_current_etag_and_gets_412_with_a_stale_one(
    http: Http,
) -> None:
    async with http.get("/v1/peers/a1") as response:
        tag = response.headers["ETag"]
    assert tag == f'"{revision(1)}"'
    for status, wanted in ((200, f'"{revision(2)}"'), (412, None)):
        async with http.patch(
            "/v1/peers/a1", json={"limit": 7}, headers={"If-Match": tag}
        ) as response:
            assert (response.status, response.headers.get("ETag")) == (status, wanted)
    async with http.patch("/v1/peers/a1", json={}, headers={"If-Match": "*"}) as response:
        assert (await response.json())["changed"] is False


async def test_a_malformed_etag_is_refused(http: Http) -> None:
    for tag in (str(revision(1)), f'"{revision(1)}', '"*"', '""', f'"{10**18}"'):
        async with http.delete("/v1/peers/a1", headers={"If-Match": tag}) as response:
            assert response.status == 400, tag


@pytest.mark.parametrize(
    ("kind", "settings"),
    [("peers", {"prefixes": ["10.66.2.1/32"], "control_address": "127.0.0.2"}), ("tenants", {})],
)
async def test_an_old_etag_does_not_match_a_resource_recreated_with_the_same_name(
    http: Http, kind: str, settings: dict[str, object]
) -> None:
    async def send(method: str, path: str, body: object = None, tag: str = "*") -> int:
        async with http.request(method, path, json=body, headers={"If-Match": tag}) as response:
            return response.status

    path = f"/v1/{kind}/shop"
    assert await send("POST", f"/v1/{kind}", {"name": "shop", **settings}) == 201
    async with http.get(path) as shown:
        old = shown.headers["ETag"]
    assert await send("DELETE", path, tag=old) == 200
    assert await send("POST", f"/v1/{kind}", {"name": "shop", **settings}) == 201
    assert await send("PATCH", path, {"name": "other"}, old) == 412
    assert await send("POST", f"{path}/suspend", tag=old) == 412
    assert await send("DELETE", path, tag=old) == 412
    assert await send("DELETE", path, tag=f"W/{old}") == 412, "as a proxy may have changed it"


def interleave(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, *commands: Command) -> None:
    """Apply commands after the next request has read its peer, and before its own command."""
    propose = cluster.log.submit
    waiting = list(commands)

    async def propose_late(command: bytes, deadline_s: float = 1.5) -> Proposal:
        while waiting:
            await propose(encode(waiting.pop(0)))
        return await propose(command, deadline_s)

    monkeypatch.setattr(cluster.log, "submit", propose_late)


@pytest.mark.parametrize(
    ("if_match", "status", "endpoints"), [("*", 200, 1), (f'"{revision(1)}"', 412, 0)]
)
async def test_a_change_never_undoes_a_concurrent_change(
    cluster: Cluster,
    http: Http,
    monkeypatch: pytest.MonkeyPatch,
    if_match: str,
    status: int,
    endpoints: int,
) -> None:
    interleave(cluster, monkeypatch, state_machine.set_peer(cluster.machine, "a1", limit=5))
    body = {"allowed_endpoints": ["192.0.2.0/24"]}
    async with http.patch("/v1/peers/a1", json=body, headers={"If-Match": if_match}) as response:
        assert response.status == status
    spec = cluster.machine.state.peers[PeerNumber(1)].spec
    assert (spec.limit, len(spec.allowed_endpoints)) == (5, endpoints)


async def test_a_patch_that_races_with_name_reuse_keeps_the_new_peers_key_and_prefixes(
    cluster: Cluster, http: Http, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = state_machine.set_peer(cluster.machine, "a1", new_name="old")
    interleave(cluster, monkeypatch, rename, state_machine.enrol("a1", 2, "10.66.2.0/24"))
    async with http.patch("/v1/peers/a1", json={"limit": 5}) as response:
        peer = (await response.json())["peer"]
    assert (peer["prefixes"], peer["limit"]) == (["10.66.2.0/24"], 5)
    assert peer["control_key"] == str(PublicKey(state_machine.key(2)))
    assert cluster.machine.state.peers[PeerNumber(1)].spec.limit == 0


async def test_a_tenants_etag_follows_its_values_and_a_stale_one_gets_412(
    cluster: Cluster, http: Http
) -> None:
    await cluster.set_tenant(7)
    path = "/v1/tenants/t7"
    async with http.get(path) as response:
        first = response.headers["ETag"]
        view = await response.json()
    assert first == f'"{view["etag"]}"'
    for status in (200, 412):  # two clients read the same revision
        async with http.patch(
            path, json={"max_mappings": status}, headers={"If-Match": first}
        ) as response:
            assert response.status == status
    async with http.get("/v1/tenants") as response:
        (seven,) = [entry for entry in await response.json() if entry["name"] == "t7"]
    assert seven["max_mappings"] == 200
    assert f'"{seven["etag"]}"' != first
    async with http.patch(path, json={"max_mappings": 0}, headers={"If-Match": "*"}) as response:
        assert response.headers["ETag"] != first, "although the values are the same"


async def test_revoking_with_a_stale_etag_gets_412_and_does_not_revoke_the_peer(http: Http) -> None:
    path = "/v1/peers/a1/revoke"
    tag = {"If-Match": f'"{revision(1)}"'}
    async with http.patch("/v1/peers/a1", json={"limit": 7}) as response:
        assert response.status == 200
    async with http.post(path, headers=tag) as response:
        assert response.status == 412
        assert (await response.json())["detail"].endswith(f"a1 is at revision {revision(2)}")
    async with http.get("/v1/peers/a1") as response:
        assert (await response.json())["revoked"] is False
    for _ in range(2):  # repeating the request is harmless
        async with http.post(path, headers={"If-Match": f'"{revision(2)}"'}) as response:
            assert response.status == 200


BAD: dict[str, tuple[str, str, object, int]] = {
    "no peer": ("PATCH", "/v1/peers/a9", {"limit": 1}, 404),
    "no field": ("PATCH", "/v1/peers/a1", {"prefix": []}, 400),
    "no prefixes": ("PATCH", "/v1/peers/a1", {"prefixes": []}, 400),
    "big limit": ("PATCH", "/v1/peers/a1", {"limit": 65}, 400),
    "true limit": ("PATCH", "/v1/peers/a1", {"limit": True}, 400),
    "no batch": ("POST", "/v1/imports", {"peers": []}, 400),
    "501 peers": ("POST", "/v1/imports", {"peers": [{}] * 501}, 400),
    "tenant": ("PATCH", "/v1/tenants/X", {}, 400),
    "no tenant": ("PATCH", "/v1/tenants/x", {}, 404),
    "number of a tenant": ("PATCH", "/v1/tenants/0", {}, 404),
    "overlay": ("PATCH", "/v1/tenants/default", {"overlay": ["ff00::/8"]}, 400),
    "since": ("GET", "/v1/audit?since=-1", None, 400),
    "limit": ("GET", "/v1/audit?limit=10001", None, 400),
    "word": ("GET", "/v1/audit?after=1", None, 400),
    "number": ("GET", "/v1/revocations?since=x", None, 400),
    "bad encryption key": ("GET", "/v1/backup?encrypt_to=x", None, 400),
    "no server keys": ("GET", f"/v1/backup?encrypt_to={'A' * 43}%3D", None, 400),
    "restore": ("POST", "/v1/restore", {"digest": "x"}, 400),
}


@pytest.mark.parametrize(("method", "path", "body", "status"), BAD.values(), ids=BAD)
async def test_an_invalid_request_gets_a_problem_document_and_changes_nothing(
    cluster: Cluster, http: Http, method: str, path: str, body: object, status: int
) -> None:
    before = cluster.machine.copies()
    async with http.request(method, path, json=body) as response:
        assert response.status == status
        assert response.content_type == "application/problem+json"
        assert (await response.json())["detail"]
    assert cluster.machine.copies() == before


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\n",
        b"{}\n",
        b"x" * (1 << 20) + b"yy",
        b'{"digest": "' + b"0" * 64 + b'"}\nno backup',
        b'{"digest": "' + b"0" * 64 + b'"}\nwgmap backup\n',
    ],
)
async def test_restoring_an_invalid_backup_gets_400_and_changes_nothing(
    cluster: Cluster, http: Http, data: bytes
) -> None:
    before = cluster.machine.copies()
    async with http.post("/v1/restore", data=io.BytesIO(data)) as response:
        assert response.status == 400
    assert cluster.machine.copies() == before


async def test_a_failed_import_reports_the_position_of_the_conflicting_peer(http: Http) -> None:
    peers = [
        {"name": f"b{n}", "prefixes": [f"10.66.{70 + n}.0/24"], "control_address": f"10.0.0.{n}"}
        for n in range(1, 4)
    ]
    peers[2]["prefixes"] = ["10.66.1.0/24"]
    async with http.post("/v1/imports", json={"peers": peers}) as response:
        assert response.status == 409
        body = await response.json()
    assert (body["position"], "a1" in body["detail"]) == (2, True)
    async with http.post("/v1/imports", json={"peers": peers[:2]}) as response:
        assert await response.json() == {"enrolled": 2, "unchanged": 0}


async def test_exceeding_a_peers_prefix_limit_gets_409_conflict(http: Http) -> None:
    async with http.patch("/v1/peers/a1", json={"limit": 1}):
        pass
    more = {"prefixes": ["10.66.1.0/24", "10.66.2.0/24"]}
    async with http.patch("/v1/peers/a1", json=more) as response:
        assert response.status == 409
        assert "limit is 1" in (await response.json())["detail"]


async def test_only_revocations_after_the_given_number_are_listed(
    cluster: Cluster, http: Http
) -> None:
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32", data=42))
    await cluster.apply(Revoke("a1", state_machine.ORIGIN))
    for since, numbers in ((0, [1]), (1, []), (7, [])):
        async with http.get(f"/v1/revocations?since={since}") as response:
            view = await response.json()
        assert (view["last"], view["more"]) == (1, False)
        assert [each["number"] for each in view["revocations"]] == numbers
    shown = cluster.api.revocations.list_revocations(0)["revocations"][0]
    assert shown == {
        "number": 1,
        "peer": "a1",
        "tenant": "default",
        "cause": "revoked",
        "prefixes": ["10.66.1.0/24"],
        "key": str(PublicKey(state_machine.key(42))),
    }


async def test_revocations_are_paginated_without_gaps(cluster: Cluster) -> None:
    for number in range(2, 7):
        await cluster.apply(state_machine.enrol(f"b{number}", number, f"10.66.{number}.0/24"))
        await cluster.apply(Revoke(f"b{number}", state_machine.ORIGIN))
    seen: list[int] = []
    more = True
    while more:
        view = cluster.api.revocations.list_revocations(seen[-1] if seen else 0, limit=2)
        seen += [each["number"] for each in view["revocations"]]
        more = view["more"]
    assert seen == [1, 2, 3, 4, 5]
    assert MAX_REVOCATIONS >= 1000


@pytest.mark.slow
async def test_a_slow_event_consumer_is_dropped_and_told_to_list_again(
    cluster: Cluster, http: Http, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = 1000
    monkeypatch.setattr("wgmap_cluster.state.events.MAX_EVENTS", kept)
    async with http.get("/v1/events?follow=1") as response:
        await eventually(lambda: cluster.api.events.open_streams.total() == 1)
        for nonce in range(1, 9 * kept):
            await cluster.apply(state_machine.register(1, nonce, "10.66.1.1/32", data=nonce % 200))
        async with asyncio.timeout(TIMEOUT_S):
            lines = (await response.content.read()).splitlines()
    last = json.loads(lines[-1])
    assert (last["event"], "list again" in last["detail"]) == ("dropped", True)
    assert 1 < len(lines) < 9 * kept
    await eventually(lambda: cluster.api.events.open_streams.total() == 0)


async def test_a_client_that_reads_nothing_is_disconnected_after_the_write_timeout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client never gets a truncated answer that looks complete, and is disconnected."""
    monkeypatch.setattr("wgmap_cluster.admin.http.routing.WRITE_S", 0.05)
    for first in range(0, 5000, 500):
        new = (state_machine.new(f"b{n}", 1) for n in range(first, first + 500))
        peers = (replace(entry, control_key=sha256(entry.name.encode()).digest()) for entry in new)
        await cluster.apply(Enrol(tuple(peers), state_machine.ORIGIN))
    tasks = len(asyncio.all_tasks())
    reader, writer = await unix_streams.connect(cluster.socket, limit=1000)
    writer.write(b"GET /v1/peers HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await eventually(lambda: len(asyncio.all_tasks()) > tasks)
    await eventually(lambda: len(asyncio.all_tasks()) == tasks)
    async with asyncio.timeout(TIMEOUT_S):
        data = await reader.read()
    writer.close()
    assert data.startswith(b"HTTP/1.1 200")
    assert not data.endswith(b"0\r\n\r\n")
