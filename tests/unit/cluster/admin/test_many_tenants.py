"""Status, lists and metrics of a large cluster: bounded, and without a cost for other tenants."""

import asyncio
import cProfile
import pstats
from collections.abc import AsyncIterator
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from bench.customers import rows
from support.builders.admin_cluster import Cluster, found, json_of, wgmap
from support.builders.state_machine import ORIGIN, enrol, prefix, set_tenant
from wgmap.cli.api_client import Client
from wgmap.identifiers import TenantId
from wgmap_cluster.admin import metrics
from wgmap_cluster.admin.api import peer_search
from wgmap_cluster.admin.api.fleet import MAX_WARNINGS
from wgmap_cluster.admin.api.paging import Page
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.admin.rankings import ORDERS, TenantOrder
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.cli.peers import fetch_peers
from wgmap_cluster.state.commands import DeleteTenant, SetPresence, SuspendTenant
from wgmap_cluster.state.rows import Presence
from wgmap_cluster.state.state import SMALL_CLUSTER_TENANTS

LARGE = SMALL_CLUSTER_TENANTS + 20


async def populate(cluster: Cluster, tenants: int, **settings: Any) -> Cluster:
    state = cluster.machine.state
    rows.populate(state, tenants, with_audit=False)
    for row in list(state.tenants.values()):
        state.put(replace(row, **settings))
    await cluster.api.fleet.settle()
    return cluster


@pytest.fixture
async def large(tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = await populate(await found(tmp_path / "admin.sock"), LARGE)
    server = AdminServer(cluster.api, cluster.socket)
    await server.start()
    yield cluster
    await server.stop()


def series(cluster: Cluster) -> dict[str, dict[str, float]]:
    """Return the values of each metric, without its prefix, by the value of its first label."""
    replica = ReplicaClient(Path())
    replica.machine.state = cluster.machine.state
    return {
        family.name.removeprefix("wgmap_server_"): {
            next(iter(sample.labels.values()), ""): sample.value for sample in family.samples
        }
        for family in metrics.families(replica, {}, None, cluster.api.fleet, {})
    }


async def lose_hosts(cluster: Cluster, tenant: int, seen_s: int) -> None:
    """Give a tenant a third host, and take all three offline."""
    await cluster.apply(enrol("host-3", 1000 + tenant, "10.66.0.3/32", tenant=tenant))
    numbers = cluster.machine.state.numbers_in(TenantId(tenant))
    for is_online in (True, False):
        await cluster.apply(SetPresence(tuple(Presence(n, is_online, seen_s) for n in numbers)))
    await cluster.api.fleet.settle()


@pytest.mark.slow
async def test_answers_need_no_more_calls_with_four_times_the_tenants_in_trouble(
    tmp_path: Path,
) -> None:
    async def count_calls(tenants: int) -> int:
        cluster = await found(tmp_path / "unused.sock")
        api = (await populate(cluster, tenants, pool=(prefix("10.66.0.0/30"),))).api
        await cluster.apply(enrol("unique", 1, "10.66.0.9/32", tenant=7))
        await api.fleet.settle()
        with cProfile.Profile() as profile:
            warnings = api.status.show_status()["warnings"]
            await api.fleet_summary.show_fleet()
            low_pools = series(cluster)["low_pool_free_addresses"]
            for order in ORDERS:
                await api.tenants.list_tenants(order=order, state="active", limit=5)
            await api.tokens.list_tokens(limit=5)
            await api.mappings.list_mappings(limit=5)
            api.peers.show_peer("unique")
        assert len(low_pools) == 10
        assert len(warnings) == MAX_WARNINGS + 1
        assert warnings[-1]["what"].startswith(f"{tenants - MAX_WARNINGS:,} more tenants have")
        return pstats.Stats(profile).total_calls

    with patch.object(metrics, "MAX_TROUBLED_TENANTS", 10):
        few = await count_calls(LARGE)
        assert await count_calls(4 * LARGE) - few < LARGE


@pytest.mark.parametrize("order", ORDERS)
async def test_pages_of_tenants_follow_changes_in_every_order(
    tmp_path: Path, order: TenantOrder
) -> None:
    cluster = await populate(await found(tmp_path / "unused.sock"), 12)
    await lose_hosts(cluster, 11, 100)
    await cluster.apply(set_tenant(9, name="acme", pool=(prefix("10.66.0.0/29"),)))
    await cluster.apply(SuspendTenant(TenantId(5), True, ORIGIN))
    await cluster.apply(set_tenant(20))
    await cluster.apply(set_tenant(21))
    await cluster.api.fleet.settle()
    await cluster.apply(DeleteTenant(TenantId(21), ORIGIN))
    names: list[str] = []
    after: str | None = ""
    while after is not None:
        page = await cluster.api.tenants.list_tenants(order=order, after=after, limit=4)
        names += [view["name"] for view in page.rows]
        after = page.after
    by_name = ["acme", *(rows.tenant_name(n) for n in range(1, 13) if n != 9), "default", "t20"]
    views = {name: await cluster.api.tenants.show_tenant(name) for name in by_name}
    ranks = {
        name: {
            "name": name != "default",
            "peers": -view["peers"],
            "offline": -view["offline"],
            "offline_peers": -view["by_status"]["offline"],
            "pool_free": view["pool_free"],
        }[order]
        for name, view in views.items()
    }
    assert names == sorted(by_name, key=ranks.__getitem__)
    suspended = await cluster.api.tenants.list_tenants(order=order, state="suspended", limit=4)
    assert ([view["name"] for view in suspended.rows], suspended.total) == (["customer-5"], 1)


async def test_every_tenant_of_a_small_cluster_has_its_series(tmp_path: Path) -> None:
    cluster = await populate(await found(tmp_path / "unused.sock"), SMALL_CLUSTER_TENANTS)
    await cluster.apply(enrol("own", 1, "10.66.0.1/32"))
    await lose_hosts(cluster, 7, 100)
    values = series(cluster)
    for name in ("tenant_peers", "tenant_mappings", "tenant_peers_online", "tenant_peers_offline"):
        assert len(values[name]) == SMALL_CLUSTER_TENANTS + 1
    assert values["tenant_outage_timestamp_seconds"] == {"customer-7": 100}


async def test_old_outages_do_not_keep_a_new_one_out_of_the_metrics(
    large: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "MAX_TROUBLED_TENANTS", 2)
    monkeypatch.setattr(metrics, "MAX_LARGEST_TENANTS", 0)
    for tenant, seen_s in ((1, 100), (2, 300), (3, 200), (LARGE, 400)):
        await lose_hosts(large, tenant, seen_s)
    await large.apply(SetPresence((Presence(rows.peer_number(9, 1), False, 500),)))
    await large.api.fleet.settle()
    values = series(large)
    latest = rows.tenant_name(LARGE)
    assert values["tenant_outage_timestamp_seconds"] == {"customer-2": 300, latest: 400}
    assert values["tenant_peers_offline"] == {"customer-2": 3, latest: 3}
    assert values["tenants_in_trouble"]["hosts_offline"] == 5


async def test_a_small_tenant_of_a_large_cluster_has_series_only_while_a_host_is_offline(
    large: Cluster,
) -> None:
    for is_online in (True, False, True):
        await large.apply(SetPresence((Presence(rows.peer_number(LARGE, 1), is_online, 100),)))
        await large.api.fleet.settle()
        online = series(large)["tenant_peers_online"]
        assert (rows.tenant_name(LARGE) in online) != is_online
        assert len(online) == metrics.MAX_LARGEST_TENANTS + (not is_online)


async def test_tokens_are_found_by_tenant_and_by_search_and_follow_changes(large: Cluster) -> None:
    async def names(*options: str) -> list[str]:
        return [view["name"] for view in await json_of(large, "token", "list", *options)]

    await json_of(large, "token", "create", "a", "--role", "read", "--tenant", "customer-200")
    await json_of(large, "token", "revoke", "customer-1")
    assert await names("--limit", "2") == ["a", "customer-10"]
    assert await names("--tenant", "customer-200") == ["a", "customer-200"]
    assert await names("--search", "MER-200") == ["a", "customer-200"]


@pytest.mark.slow
async def test_groups_and_invitations_have_pages_and_a_search(large: Cluster) -> None:
    for tenant in ("customer-1", "customer-2", "customer-3"):
        await json_of(large, "invite", "--tenant", tenant)
        await json_of(
            large, "group", "add", f"of-{tenant}", "--prefix=10.66.9.0/24", "--tenant", tenant
        )
    for noun in ("group", "invitation"):
        first = await wgmap(large, noun, "list", "--limit", "2")
        cursor = first.err.split("--after ")[1].split(", --search")[0]
        [last] = await json_of(large, noun, "list", "--after", cursor)
        assert last["tenant"] not in first.out
        for option in ("--search", "--tenant"):
            [view] = await json_of(large, noun, "list", option, "customer-2")
            assert view["tenant"] == "customer-2"


async def test_a_tenants_invitations_stay_in_the_order_of_their_creation(large: Cluster) -> None:
    ids = []
    for hours in (5, 1, 4, 2, 3):
        made = await json_of(large, "invite", "--tenant=customer-2", f"--valid={hours}h")
        ids.append(made["id"])
    await json_of(large, "invitation", "withdraw", ids[2])
    listed = await json_of(large, "invitation", "list", "--tenant=customer-2")
    assert [view["id"] for view in listed] == ids


async def test_an_address_that_all_tenants_use_is_listed_by_pages(large: Cluster) -> None:
    with patch.object(peer_search, "ROWS_PER_BATCH", 10):
        page = await large.api.peers.list_peers(search="10.66.0.2", limit=2)
    assert isinstance(page, Page)
    listed = [(view["name"], view["tenant"]) for view in page.rows]
    assert (listed, page.total) == ([("host-2", "customer-1"), ("host-2", "customer-2")], LARGE)


@pytest.mark.parametrize("path", ["/v1/peers", "/v1/mappings"])
@pytest.mark.parametrize("is_name_reused", [False, True])
async def test_a_page_follows_the_last_although_its_tenant_has_lost_its_name(
    large: Cluster, path: str, is_name_reused: bool
) -> None:
    client = Client(large.socket)
    expected = await asyncio.to_thread(client.get, path, {"limit": 8})
    first = await asyncio.to_thread(client.get_page, path, {"limit": 4})
    name = first.rows[-1]["tenant"]
    await large.apply(set_tenant(int(name.removeprefix("customer-")), name="renamed"))
    if is_name_reused:
        await large.apply(set_tenant(LARGE + 1, name=name))
    second = await asyncio.to_thread(client.get, path, {"limit": 4, "after": first.after})
    for row in (*second, *expected):
        row.pop("last_seen", None)  # For an online peer, that is the time of the request.
    assert second == expected[4:]


async def test_the_command_lists_all_peers_although_a_tenant_is_deleted_between_pages(
    large: Cluster,
) -> None:
    peers = fetch_peers(Client(large.socket), {}, 100)
    first = await asyncio.to_thread(list, islice(peers, 100))
    await large.apply(SuspendTenant(TenantId(100), True, ORIGIN))
    await large.apply(DeleteTenant(TenantId(100), ORIGIN, with_peers=True))
    listed = [
        (view["name"], view["tenant"]) for view in first + await asyncio.to_thread(list, peers)
    ]
    assert listed[99] == ("host-1", "customer-100")
    assert len(set(listed)) == len(listed) == 2 * LARGE - 1


async def test_groups_that_have_long_had_no_holder_do_not_keep_a_new_outage_out_of_the_metrics(
    large: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "MAX_TROUBLED_TENANTS", 1)
    for tenant in ("customer-1", "customer-2", "customer-3"):
        await json_of(large, "group", "add", "lan", "--prefix=10.66.9.0/24", "--tenant", tenant)
    for number, seen_s in ((2, 100), (3, 200)):
        await large.apply(SetPresence((Presence(rows.peer_number(number, 1), False, seen_s),)))
    await large.api.fleet.settle()
    assert series(large)["groups_unheld"] == {"default": 0, "customer-3": 1}
