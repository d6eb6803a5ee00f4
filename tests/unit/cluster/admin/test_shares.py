"""A tenant has one quota in the admin process, however many requests and tokens it has."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest

from support.builders.state_machine import Driver, enrol, key, set_tenant
from support.builders.tls_api import Opened, issue, opening
from wgmap.identifiers import TenantId
from wgmap.limits import token_bucket
from wgmap.limits.token_bucket import Rate
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin import fleet, metering
from wgmap_cluster.admin.api import paging
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.fleet import FleetSummary
from wgmap_cluster.admin.fleet import ALL, Fleet
from wgmap_cluster.admin.http import auth, connections, routing
from wgmap_cluster.admin.metering import CpuMeter
from wgmap_cluster.runtime import rate_limit
from wgmap_cluster.runtime.rate_limit import cpu_rate
from wgmap_cluster.state.rows import Role
from wgmap_cluster.stream import log_share

HOSTILE = TenantId(1)
VICTIM = TenantId(2)
REQUESTS = 5  # the burst of a tenant in these tests


@pytest.fixture(autouse=True)
def stopped_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "now", lambda: 0.0)
    monkeypatch.setattr(metering, "now", lambda: 0.0)
    monkeypatch.setattr(rate_limit, "thread_time", lambda: 0.0)


@pytest.fixture
async def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Opened]:
    monkeypatch.setattr(auth, "TENANT_REQUESTS", Rate(per_s=1.0, burst=REQUESTS))
    async with opening(tmp_path) as made:
        for name, tenant in (("first", HOSTILE), ("second", HOSTILE), ("victim", VICTIM)):
            await made.cluster.apply(set_tenant(tenant))
            made.tokens[name] = await issue(made.cluster, name, Role.OPERATE, TenantId(tenant))
        yield made


async def statuses(opened: Opened, *names: str) -> list[int]:
    return [(await opened.ask("GET", "/v1/peers", opened.tokens[name]))[0] for name in names]


async def work(steps: list[str], letter: str, length: int) -> None:
    for _ in range(length):
        steps.append(letter)
        await asyncio.sleep(0)


async def test_all_requests_and_tasks_of_a_tenant_share_one_time_slice_per_round() -> None:
    meter = CpuMeter()
    steps: list[str] = []
    await asyncio.gather(
        *(meter.run(HOSTILE, work(steps, "h", 5)) for _ in range(10)),
        meter.run(HOSTILE, metering.gather(*(work(steps, "h", 5) for _ in range(10)))),
        meter.run(VICTIM, work(steps, "v", 10)),
        work(steps, ".", 1000),  # an operator's request
    )
    order = "".join(steps)
    assert max(map(len, order.split("."))) == 1
    assert max(map(len, order.replace(".", "").split("v")[:-1])) == 1


async def test_a_tenant_over_its_cpu_quota_has_its_running_requests_paused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    steps: list[str] = []
    monkeypatch.setattr(token_bucket, "MAX_DEBT_S", 1e6)
    monkeypatch.setattr(rate_limit, "thread_time", lambda: 1000.0 * steps.count("h"))
    monkeypatch.setattr(metering, "TOTAL_CPU", cpu_rate(share=1.0, burst_s=1e6))
    meter = CpuMeter()
    hostile = asyncio.gather(*(meter.run(HOSTILE, work(steps, "h", 5)) for _ in range(10)))
    await meter.run(VICTIM, work(steps, "v", 10))
    assert steps.count("h") == 1
    hostile.cancel()
    with pytest.raises(asyncio.CancelledError):
        await hostile


async def test_only_the_tenant_over_its_cpu_quota_gets_429(opened: Opened) -> None:
    opened.cluster.api.meter.charge(HOSTILE, 10.0)
    assert await statuses(opened, "first", "victim", "read") == [429, 200, 200]


async def test_a_tenant_is_charged_cpu_time_for_its_tls_handshakes_and_records(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    charge = Mock()
    monkeypatch.setattr(opened.cluster.api.meter, "charge", charge)
    await statuses(opened, "first", "read")
    handshake, records = (call.args for call in charge.call_args_list)
    assert handshake == (HOSTILE, connections.HANDSHAKE_S)
    assert records[0] == HOSTILE
    assert records[1] >= connections.RECORD_S


async def test_only_the_requests_of_tenants_are_metered(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Mock(wraps=opened.cluster.api.meter.run)
    monkeypatch.setattr(opened.cluster.api.meter, "run", run)
    await statuses(opened, "first", "read", "victim")
    assert [call.args[0] for call in run.call_args_list] == [HOSTILE, VICTIM]


async def test_the_tokens_of_a_tenant_share_one_rate_limit(opened: Opened) -> None:
    names = *["first"] * REQUESTS, "second", "victim"
    assert await statuses(opened, *names) == [200] * REQUESTS + [429, 200]


async def test_the_tokens_of_a_tenant_share_one_connection_limit(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_PER_TENANT", 1)
    async with (
        opened.session(opened.tokens["first"]) as session,
        session.get("/v1/events?follow=1"),
    ):
        assert await statuses(opened, "second", "victim", "read") == [429, 200, 200]


async def test_only_an_operator_may_send_unlimited_bytes_on_a_connection(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "USED_UP_BYTES", 2000)
    monkeypatch.setattr(connections, "MAX_RECEIVED_BYTES", 4000)

    async def is_last(session: aiohttp.ClientSession, size: int) -> bool:
        async with session.get("/v1/whoami", headers={"Padding": "x" * size}) as response:
            await response.read()
            return response.headers.get("Connection") == "close"

    async with opened.session(opened.tokens["first"]) as session:
        assert [await is_last(session, 1000) for _ in range(3)] == [False, True, False]
        with pytest.raises(aiohttp.ClientConnectionError):
            await is_last(session, 5000)
    async with opened.session(opened.tokens["read"]) as session:
        assert [await is_last(session, size) for size in (1000, 5000)] == [False, False]


async def test_only_an_operator_may_send_a_huge_body(opened: Opened) -> None:
    body = b" " * 500_000
    for name, expected in (("first", 413), ("admin", 400)):
        status, _ = await opened.ask("POST", "/v1/policy/diff", opened.tokens[name], data=body)
        assert status == expected


async def test_queries_to_the_responders_are_rate_limited_per_tenant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_share, "TENANT_RATE", Rate(per_s=0.001, burst=100))
    async with opening(tmp_path) as opened:
        tokens = {}
        for tenant in (HOSTILE, VICTIM):
            await opened.cluster.apply(set_tenant(tenant))
            await add_device(opened, tenant)
            tokens[tenant] = await issue(
                opened.cluster, f"t{tenant}", Role.OPERATE, TenantId(tenant)
            )

        async def status(tenant: int) -> int:
            return (await opened.ask("GET", "/v1/usage/devices", tokens[TenantId(tenant)]))[0]

        assert {await status(HOSTILE) for _ in range(8)} == {200, 429}
        assert await status(VICTIM) == 200
        ask = Mock(wraps=opened.cluster.log.ask)
        monkeypatch.setattr(opened.cluster.log, "ask", ask)
        _, diff = await opened.ask("POST", "/v1/policy/diff", tokens[HOSTILE], json={"text": ""})
        assert "ms1" in diff["unreachable_servers"]
        ask.assert_not_called()


async def add_device(opened: Opened, tenant: int) -> None:
    name = opened.cluster.machine.state.tenant_label(TenantId(tenant))
    group = {"name": "g", "prefixes": ["10.66.9.0/24"], "address": "192.0.2.9"}
    for path, body in (
        ("/v1/groups", {**group, "gateway_key": str(PublicKey(key(10 + tenant)))}),
        ("/v1/devices", {"name": "d", "key": str(PublicKey(key(20 + tenant)))}),
    ):
        status, _ = await opened.ask(
            "POST", path, opened.tokens["admin"], json={**body, "tenant": name}
        )
        assert status == 201


async def test_each_tenant_is_charged_for_indexing_its_own_peers() -> None:
    driver = Driver()
    measure = Mock(return_value=nullcontext())
    index = Fleet(driver.machine, measure)
    await index.settle()
    for tenant in (HOSTILE, VICTIM):
        driver.done(set_tenant(tenant))
        driver.done(enrol("a1", tenant, tenant=tenant))
    await FleetSummary(driver.machine, index).show_fleet(caller=Caller(Role.READ, VICTIM))
    assert (index.count(ALL, HOSTILE), index.count(ALL, VICTIM)) == (0, 1)
    await index.settle()
    measure.assert_called_once_with(HOSTILE)


async def test_continuous_changes_do_not_starve_an_operators_listing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fleet, "PEERS_PER_BATCH", 1)
    driver = Driver()
    settling = asyncio.create_task(Fleet(driver.machine).settle())
    for number in range(1, 30):
        driver.done(enrol(f"a{number}", number))
        if number % 2 == 0:
            await asyncio.sleep(0)
    assert settling.done()


async def test_no_time_slice_sorts_a_whole_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paging, "ROWS_PER_BATCH", 10)
    steps: list[str] = []

    def sort_key(row: int) -> int:
        steps.append("k")
        return -row

    scanning = paging.scan(range(100), bool, sort_key, after=-50)
    (rows, total), _ = await asyncio.gather(scanning, work(steps, ".", 20))
    assert max(map(len, "".join(steps).split("."))) < 20
    assert (list(rows), total) == (list(range(49, 0, -1)), 99)


async def test_chunks_stay_bounded_in_bytes_when_rows_are_long() -> None:
    rows = iter(["x" * routing.CHUNK_BYTES] * 3)
    chunks = [chunk async for chunk in routing._encode_array(rows)]
    assert max(map(len, chunks)) < 2 * routing.CHUNK_BYTES
