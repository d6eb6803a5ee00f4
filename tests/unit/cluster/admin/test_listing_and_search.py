"""Listing, paging and searching peers, mappings, tenants and the audit trail."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import aiohttp
import pytest

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, json_of, serving
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api import audit
from wgmap_cluster.admin.api.paging import Page
from wgmap_cluster.admin.fleet import ENTRIES_PER_BATCH
from wgmap_cluster.state.commands import Revoke
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Mapping, Peer, Presence

MANY = 20_000


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        for number in range(1, 8):
            own = (f"10.66.{number}.0/24", f"fd66::{number}/128")
            await cluster.apply(state_machine.enrol(f"cpe-{number}", number, *own))
        await cluster.apply(state_machine.register(2, 1, "10.66.2.0/24", "fd66::2/128"))
        await cluster.apply(state_machine.register(3, 1, "10.66.3.0/24"))
        await cluster.apply(Revoke("cpe-7", state_machine.ORIGIN))
        await cluster.set_tenant(1)
        yield cluster


async def get(cluster: Cluster, path: str) -> tuple[Any, aiohttp.ClientResponse]:
    connector = aiohttp.UnixConnector(str(cluster.socket))
    async with (
        aiohttp.ClientSession("http://localhost", connector=connector) as session,
        session.get(path) as response,
    ):
        return json.loads(await response.read()), response


def next_of(response: aiohttp.ClientResponse) -> str:
    link = response.headers.get("Link", "")
    return link and urljoin(response.url.path, link.partition(">")[0].removeprefix("<"))


async def names(cluster: Cluster, query: str) -> list[str]:
    rows, response = await get(cluster, f"/v1/peers?{query}")
    assert response.status == 200, rows
    return [row["name"].removeprefix("cpe-") for row in rows]


async def test_following_the_next_links_lists_every_peer_once(cluster: Cluster) -> None:
    whole, _ = await get(cluster, "/v1/peers")
    path = "/v1/peers?limit=3"
    pages = []
    while path:
        rows, response = await get(cluster, path)
        assert response.headers["Total-Count"] == "7"
        pages.append(rows)
        path = next_of(response)
    assert [len(rows) for rows in pages] == [3, 3, 1]
    assert [row for rows in pages for row in rows] == whole


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("search=CPE-4", "4"),
        ("search=10.66.5.9", "5"),
        ("search=10.66.4.0/23", "45"),
        ("search=fd66::3", "3"),
        ("search=nobody", ""),
        ("search=10.66.7.1&state=revoked", "7"),
        ("search=10.66.5.9&state=registered", ""),
        ("search=10.66.5.9&tenant=t1", ""),
        ("state=revoked", "7"),
        ("state=registered", "23"),
        ("state=enrolled&limit=2", "14"),
        ("tenant=t1", ""),
        ("tenant=default&search=cpe&after=cpe-5", "67"),
    ],
)
async def test_search_and_filters_return_only_matching_peers(
    cluster: Cluster, query: str, found: str
) -> None:
    assert "".join(await names(cluster, query)) == found


async def test_a_peer_is_found_by_its_key_or_control_address(cluster: Cluster) -> None:
    view = cluster.api.peers.show_peer("cpe-6")
    key = str(PublicKey(state_machine.key(6))).replace("+", "%2B")
    assert await names(cluster, f"search={key}") == ["6"]
    assert await names(cluster, f"search={view['control_address']}") == ["6"]


async def test_mappings_can_be_paginated_searched_and_fetched_by_prefix(cluster: Cluster) -> None:
    rows, response = await get(cluster, "/v1/mappings?limit=2")
    assert [row["prefix"] for row in rows] == ["10.66.2.0/24", "10.66.3.0/24"]
    assert response.headers["Total-Count"] == "3"
    second_page, _ = await get(cluster, next_of(response))
    assert [(row["prefix"], row["peer"]) for row in second_page] == [("fd66::2/128", "cpe-2")]
    for search, count in (("cpe-2", 2), ("10.66.3.7", 1), ("192.0.2.11", 3), ("192.0.2.12", 0)):
        assert len((await get(cluster, f"/v1/mappings?search={search}"))[0]) == count
    single, response = await get(cluster, "/v1/mappings/default/10.66.3.0/24")
    assert single == rows[1]
    assert response.headers["ETag"] == f'"{single["version"]}"'
    assert (await get(cluster, "/v1/mappings/default/10.66.3.0/25"))[1].status == 404


@pytest.mark.parametrize(
    "query",
    [
        "peers?limit=0",
        "peers?limit=1001",
        "peers?limit=x",
        "peers?state=dead",
        "peers?after=a&after=b",
        "peers?page=2",
        f"peers?search={'x' * 101}",
        "mappings?after=0",
        "mappings?after=default,x",
        "mappings?state=revoked&after=9",
        "mappings/default/10.66.3.1/24",
        "mappings/default/10.66.3.0/64",
        "mappings/X/10.66.3.0/24",
        "events?follow=2",
        "status?x=1",
    ],
)
async def test_bad_queries_are_rejected_with_a_reason(cluster: Cluster, query: str) -> None:
    problem, response = await get(cluster, f"/v1/{query}")
    assert (response.status, problem["status"]) == (400, 400)


@pytest.mark.slow
async def test_a_scan_of_a_large_table_yields_to_other_tasks(cluster: Cluster) -> None:
    """Other tasks wait for at most one batch of rows, however large the table is."""
    state = cluster.machine.state
    for number in range(MANY):
        address = number.to_bytes(4)
        state.put(
            Peer(
                PeerNumber(100 + number),
                f"x{number}",
                b"",
                address,
                DEFAULT_TENANT,
                PeerSpec(),
                revoked=True,
            )
        )
        state.put(
            Mapping(
                DEFAULT_TENANT,
                PackedPrefix(bytes((32,)) + address),
                PeerNumber(100),
                b"",
                (),
                60,
                1,
            )
        )
    cluster.machine.changes.restart(cluster.machine.index + 1)  # These rows bypassed the log.
    await cluster.api.fleet.settle()
    ticks = 0

    async def tick() -> None:
        nonlocal ticks
        while True:
            await asyncio.sleep(0)
            ticks += 1

    task = asyncio.create_task(tick())
    try:
        peers = await cluster.api.peers.list_peers(search="x19999")
        ticks_for_peers = ticks
        mappings = await cluster.api.mappings.list_mappings("0.0.78.31")
    finally:
        task.cancel()
    assert isinstance(peers, Page)
    assert isinstance(mappings, Page)
    assert (peers.total, mappings.total) == (1, 1)
    assert ticks_for_peers >= MANY / ENTRIES_PER_BATCH
    assert ticks - ticks_for_peers > MANY / 1000


async def test_long_lists_are_generated_lazily(cluster: Cluster) -> None:
    """Other tasks must run meanwhile, because each customer may have its own tenant."""
    assert next(iter((await cluster.api.tenants.list_tenants()).rows))["name"] == "default"
    mappings = await cluster.api.mappings.list_mappings(limit=0)
    assert isinstance(mappings, Iterator)
    assert [mapping["peer"] for mapping in mappings] == ["cpe-2", "cpe-3", "cpe-2"]


async def contacts(cluster: Cluster, query: str = "") -> tuple[Any, int]:
    view, response = await get(cluster, f"/v1/contacts{query}")
    return view, response.status


async def test_contacts_list_the_notifications(cluster: Cluster) -> None:
    cluster.responders.tell(1, 2, 6.0)
    cluster.responders.tell(2, 1, 5.0, "pending")
    cluster.responders.tell(3, 2, 1.0)
    view, status = await contacts(cluster)
    assert (status, view["servers"], view["unreachable_servers"]) == (200, ["ms1"], ["ms2", "ms3"])
    pairs = [(contact["peer"], contact["notified_about"]) for contact in view["contacts"]]
    assert pairs == [("cpe-3", "cpe-2"), ("cpe-2", "cpe-1"), ("cpe-1", "cpe-2")]
    (notification,) = view["contacts"][1]["notifications"]
    assert (notification["server"], notification["state"]) == ("ms1", "pending")
    assert notification["age_s"] >= 5
    for query, count in (("?limit=1", 1), ("?peer=cpe-1", 2), ("?peer=cpe-2&other=cpe-3", 1)):
        assert len((await contacts(cluster, query))[0]["contacts"]) == count


@pytest.mark.parametrize("query", ["?other=cpe-1", "?limit=501", "?limit=x", f"?peer={'n' * 64}"])
async def test_an_invalid_contacts_query_gets_400(cluster: Cluster, query: str) -> None:
    assert (await contacts(cluster, query))[1] == 400


async def pages(cluster: Cluster, path: str, key: str) -> list[list[str]]:
    """Follow the links, and return one value of each row of each page."""
    found = []
    while path:
        rows, response = await get(cluster, path)
        found.append([row[key] for row in rows])
        path = next_of(response)
    return found


async def test_the_whole_audit_trail_is_searched_in_bounded_steps(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = "/v1/audit/search?search="
    found = await pages(cluster, f"{path}CPE+enrol&limit=3", "subject")
    assert found == [["cpe-7", "cpe-6", "cpe-5"], ["cpe-4", "cpe-3", "cpe-2"], ["cpe-1"]]
    assert await pages(cluster, f"{path}cpe&without=enrol", "action") == [["revoke"]]
    monkeypatch.setattr(audit, "ROWS_PER_BATCH", 2)
    monkeypatch.setattr(audit, "MAX_SEARCH_BATCHES", 2)
    found = await pages(cluster, f"{path}cpe-1", "subject")
    assert found[0] == []
    assert [page for page in found if page] == [["cpe-1"]]


async def test_tenants_are_ordered_and_paged(cluster: Cluster) -> None:
    for number in (10, 9, 11):
        await cluster.set_tenant(number, name=f"shop-{number}")
    await cluster.apply(state_machine.enrol("till", 50, "10.66.50.1/32", tenant=11))
    state = cluster.machine.state
    state.put(Presence(state.names[TenantId(11)]["till"], online=False, seen_s=1))
    path = "/v1/tenants?search=shop&limit=2"
    assert await pages(cluster, path, "name") == [["shop-9", "shop-10"], ["shop-11"]]
    for order in ("peers", "offline", "offline_peers", "pool_free"):
        found = await pages(cluster, f"{path}&order={order}", "name")
        assert found == [["shop-11", "shop-9"], ["shop-10"]], order
    assert await pages(cluster, f"{path}&state=suspended", "name") == [[]]
    _, response = await get(cluster, f"{path}&after=shop-9")
    assert response.status == 400


@pytest.mark.parametrize(
    ("search", "found"),
    [
        ("cpe-berlin-01.wgmap", "cpe-berlin-01"),
        ("CPE-Berlin-01.wgmap.", "cpe-berlin-01"),
        ("cpe-berlin-01.example", ""),
        ("berlin cpe", "cpe-berlin-01"),
        ("map", ""),
        ("10.66.8.", "cpe-berlin-01"),
        ("10.66.8", "cpe-berlin-01"),
        ("192.0.2.", "cpe-berlin-01"),
        ("10.66.", "cpe-berlin-01 cpe-bonn"),
        ("192.0.2.21", "cpe-berlin-01"),
        ("192.0.2.21:51820", "cpe-berlin-01"),
        ("192.0.2.21:1", ""),
        (str(PublicKey(state_machine.key(101))), "cpe-berlin-01"),
    ],
)
async def test_what_a_peers_page_shows_finds_it(tmp_path: Path, search: str, found: str) -> None:
    async with serving(tmp_path / "own.sock") as cluster:
        await cluster.apply(state_machine.enrol("cpe-berlin-01", 1, "10.66.8.1/32"))
        await cluster.apply(state_machine.register(1, 1, "10.66.8.1/32", at="192.0.2.21", data=101))
        await cluster.apply(state_machine.enrol("cpe-bonn", 2, "10.66.80.1/32"))
        peers = await json_of(cluster, "peer", "list", f"--search={search}")
        assert [peer["name"] for peer in peers] == found.split()
