"""``wgmap usage`` and its metric, in front of an in-memory cluster."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders import groups
from support.builders.admin_cluster import Cluster, json_of, serving, wgmap
from support.builders.state_machine import ORIGIN, enrol
from support.builders.tls_api import MACHINE_HEADERS
from support.calls import count_calls
from support.fakes.contacts import Responders
from support.waiting import eventually
from wgmap.cli.api_client import Client
from wgmap.errors import ConflictError, TooFastError
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.protocol.shared_gateways import SeatReport, TenantBytes
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.api.confirmations import Confirmations
from wgmap_cluster.admin.api.executor import Executor
from wgmap_cluster.admin.api.gateways import Gateways
from wgmap_cluster.admin.metrics import usage_family
from wgmap_cluster.state.commands import Reading, RecordUsage, SuspendTenant
from wgmap_cluster.state.rows import Tenant, Traffic, Usage
from wgmap_cluster.stream import log_share
from wgmap_cluster.stream.messages import DeviceUsage
from wgmap_cluster.stream.notes import ServerNote

PATHS = "GATEWAY", "HOST", "RELAY", "EXIT", "OTHER"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.set_tenant(7, name="acme")
        yield cluster


def new_key() -> str:
    return str(PrivateKey.generate().public)


async def test_usage_prints_billing_advice_except_with_json(cluster: Cluster) -> None:
    assert "for a bill, use --month" in (await wgmap(cluster, "usage")).err
    assert "do not bill" in (await wgmap(cluster, "usage", "--devices")).err
    assert not (await wgmap(cluster, "usage", "--json")).err


async def test_the_table_the_json_and_the_metric_agree(cluster: Cluster) -> None:
    await cluster.apply(
        RecordUsage("ms1", (Reading(TenantId(7), b"", Traffic(2048, 2, 3, 4, 5, 6, 7, 8, 1, 2)),))
    )
    lines = (await wgmap(cluster, "usage")).out.splitlines()
    assert [re.split("  +", line) for line in lines] == [
        ["TENANT", "TO BILL", *(f"{path} {way}" for path in PATHS for way in ("IN", "OUT"))],
        ["default", *["0 B"] * 11],
        ["acme", "2.02 KiB", "2.00 KiB", *(f"{n} B" for n in (2, 1, 2, 5, 6, 3, 4, 7, 8))],
    ]
    [row] = json.loads((await wgmap(cluster, "usage", "--tenant", "acme", "--json")).out)
    samples = usage_family(cluster.machine.state, cluster.machine.state.usage).samples
    assert {sample.labels["tenant"] for sample in samples} == {row.pop("tenant")}
    counters = {"{path}_{direction}".format(**each.labels): each.value for each in samples}
    assert counters == {name: row[name] for name in row if name.endswith(("_in", "_out"))}
    assert row["to_bill"] == 2048 + 2 + 1 + 2 + 5 + 6


async def test_only_the_machines_of_a_tenants_own_gateway_can_add_to_its_usage(
    cluster: Cluster,
) -> None:
    async def post(path: str, **body: object) -> None:
        await asyncio.to_thread(
            Client(cluster.socket, headers=MACHINE_HEADERS).change, "POST", f"/v1/{path}", body
        )

    await post("gateways", name="edge", address="192.0.2.100", key=new_key())
    await post("devices", name="phone", tenant="acme", key=new_key())
    await post("gateways", name="other", address="192.0.2.101", key=new_key())
    placement = cluster.machine.state.tenants[TenantId(7)].placement
    assert placement is not None
    counts = {"gateway_in": 1, "gateway_out": 2, "exit_in": 3, "exit_out": 4}
    counts |= {"other_in": 5, "other_out": 6}
    counters = {placement.id: {"epoch": "e", **counts}}
    await post("gateways/other/seats/1", counters=counters)
    await post("gateways/edge/seats/1")
    index = cluster.log.index
    for _ in range(2):
        await post("gateways/edge/seats/1", counters=counters)
    assert cluster.log.index == index + 1
    await post("tenants/acme/suspend")  # A machine's final counters arrive after this.
    await post("gateways/edge/seats/2", counters=counters)
    [row] = json.loads((await wgmap(cluster, "usage", "--tenant", "acme", "--json")).out)
    assert [row[field] for field in counts] == [2, 4, 6, 8, 10, 12]


async def test_reports_of_a_gateway_machine_are_rate_limited_per_seat(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def post(path: str, **body: object) -> None:
        await asyncio.to_thread(
            Client(cluster.socket, headers=MACHINE_HEADERS).change, "POST", f"/v1/{path}", body
        )

    await post("gateways", name="edge", address="192.0.2.100", key=new_key())
    await post("devices", name="phone", tenant="acme", key=new_key())
    placement = cluster.machine.state.tenants[TenantId(7)].placement
    assert placement is not None
    monkeypatch.setattr(log_share, "ENTRY_COST", 10**6)
    handlers = Gateways(
        cluster.machine,
        cluster.log,
        Executor("ms1", cluster.machine, cluster.log).execute,
        cluster.api.fleet,
    )

    async def report(seat: int, problem: str) -> None:
        body = SeatReport(problems={placement.id: problem})
        await handlers.report_seat("edge", seat, body, ORIGIN)

    await report(1, "first")
    with pytest.raises(TooFastError):
        await report(1, "second")
    await report(2, "first")


async def test_device_usage_shows_the_newest_report_from_any_server(cluster: Cluster) -> None:
    await cluster.apply(groups.add(groups.group("access", "10.66.128.0/24")))
    await cluster.apply(groups.add(groups.member("gw1", 2, "10.66.0.1/32")))
    await cluster.apply(groups.add(groups.device("phone", 3, "10.66.128.3/32")))
    await cluster.apply(groups.add(groups.device("spare", 4, "10.66.128.4/32")))
    for server, count, age_s in (("ms1", 900, 60.0), ("ms2", 10, 1.0), ("ms3", 800, 90.0)):
        responders = Responders()
        responders.device_usage[PeerNumber(3)] = DeviceUsage(PeerNumber(2), count, 2 * count, age_s)
        cluster.log.neighbours[server] = responders.contacts
    assert (await wgmap(cluster, "usage", "--devices")).out.splitlines() == [
        "DEVICE  TENANT   REPORTED IN  REPORTED OUT  REPORTED BY",
        "phone   default  10 B         20 B          gw1",
        "spare   default  -            -             -",
    ]


def add_tenants(cluster: Cluster, count: int) -> None:
    """Put tenants behind acme into the tables."""
    for number in range(100, 100 + count):
        cluster.machine.state.put(Tenant(TenantId(number), name=f"t{number}"))


async def test_a_page_of_usage_continues_after_a_tenants_number(cluster: Cluster) -> None:
    add_tenants(cluster, 256)
    names = ["default", "acme", *(f"t{number}" for number in range(100, 356))]
    first = await wgmap(cluster, "usage", "--limit=100")
    assert [line.split()[0] for line in first.out.splitlines()[1:]] == names[:100]
    assert "258 in all; use --after 197" in first.err
    second = await wgmap(cluster, "usage", "--after=197")
    assert [line.split()[0] for line in second.out.splitlines()[1:]] == names[100:]
    found = await json_of(cluster, "usage", "--search=T35", "--after=351", "--limit=2")
    assert [row["tenant"] for row in found] == ["t352", "t353"]


async def test_pages_neither_miss_nor_repeat_a_tenant_while_others_change(cluster: Cluster) -> None:
    for number in (8, 9, 10):
        await cluster.set_tenant(number)
    page = await cluster.api.usage.list_usage(limit=3)
    assert [row["tenant"] for row in page.rows] == ["default", "acme", "t8"]
    await cluster.set_tenant(7, name="zebra")
    await cluster.set_tenant(10, name="aardvark")
    await cluster.api.tenants.delete_tenant("t8", ORIGIN)
    page = await cluster.api.usage.list_usage(after=TenantId(int(page.after or 0)), limit=2)
    assert [row["tenant"] for row in page.rows] == ["t9", "aardvark"]
    assert (page.total, page.after) == (4, None)


async def test_a_page_costs_no_more_in_a_larger_cluster(cluster: Cluster) -> None:
    def read_page() -> None:
        with pytest.raises(StopIteration) as finished:
            cluster.api.usage.list_usage(after=TenantId(110), limit=10).send(None)
        assert len(list(finished.value.value.rows)) == 10

    add_tenants(cluster, 400)
    calls = count_calls(read_page)
    add_tenants(cluster, 4000)
    assert count_calls(read_page) < 1.2 * calls


@pytest.mark.parametrize("change", ["leave", "delete", "delete with peers"])
async def test_the_last_counters_of_a_tenant_that_leaves_its_gateway_are_billed(
    cluster: Cluster, change: str
) -> None:
    async def send(method: str, path: str, **body: object) -> None:
        await asyncio.to_thread(
            Client(cluster.socket, headers=MACHINE_HEADERS).change, method, f"/v1/{path}", body
        )

    async def is_listed() -> bool:
        path = "/v1/gateways/edge/seats/1/tenants"
        return bool(
            (await asyncio.to_thread(Client(cluster.socket, headers=MACHINE_HEADERS).get, path))[
                "tenants"
            ]
        )

    await send("POST", "gateways", name="edge", address="192.0.2.100", key=new_key())
    await cluster.api.gateways.place(TenantId(7), cluster.machine.state.gateways["edge"], ORIGIN)
    placement = cluster.machine.state.placement(TenantId(7))
    assert placement is not None
    await send("POST", "gateways/edge/seats/1", slots=[placement.slot])
    arguments = {
        "leave": ("set", "acme", "--gateway=none"),
        "delete": ("delete", "acme"),
        "delete with peers": ("delete", "acme", "--with-peers"),
    }
    command = asyncio.create_task(wgmap(cluster, "tenant", *arguments[change]))
    while await is_listed():
        assert not command.done() or not await is_listed(), command.result().err
    start = cluster.log.index
    last = SeatReport(counters={placement.id: TenantBytes("e", gateway_in=123)})
    await cluster.api.gateways.report_seat("edge", 1, last, ORIGIN)
    first_change = cluster.machine.changes.since(start)
    assert first_change is not None
    assert any(isinstance(row, Usage) for row in first_change.rows), "before the slot is free"
    assert (await command).code == 0
    if change == "leave":
        assert (await json_of(cluster, "usage", "--tenant=acme"))[0]["gateway_in"] == 123
    else:
        assert cluster.machine.state.audit_trail().last(1)[0].detail == "gateway_in 123 bytes"


async def test_a_tenant_is_deleted_only_after_the_relays_have_reported(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain_note = cluster.note
    notes_read = 0

    def note() -> ServerNote:
        nonlocal notes_read
        notes_read += 1
        return replace(plain_note(), owes_usage=not cluster.machine.state.usage)

    monkeypatch.setattr(cluster, "note", note)
    deletion = asyncio.create_task(cluster.api.tenants.delete_tenant("acme", ORIGIN))
    await eventually(lambda: notes_read > 3 or deletion.done())
    await cluster.apply(RecordUsage("ms1", (Reading(TenantId(7), b"", Traffic(relay_in=5)),)))
    await deletion
    assert cluster.machine.state.audit_trail().last(1)[0].detail == "relay_in 5 bytes"


async def test_a_deletion_waits_for_no_seat_that_is_silent_or_has_never_reported(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.admin.api.tenants.SEAT_WAIT_S", 3600)
    await json_of(cluster, "gateway", "add", "edge", "--address=192.0.2.100", "--key", new_key())
    await json_of(cluster, "gateway", "place", "edge", "--tenant=acme")
    await cluster.api.gateways.report_seat("edge", 1, SeatReport(slots=(0,)), ORIGIN)
    monkeypatch.setattr("wgmap_cluster.state.gateways.SILENCE_S", -1)
    deleted = await asyncio.wait_for(cluster.api.tenants.delete_tenant("acme", ORIGIN), 30)
    assert deleted["unconfirmed_seats"] == [1]


async def test_a_refused_deletion_of_a_tenant_with_peers_writes_nothing(cluster: Cluster) -> None:
    await cluster.apply(enrol("shop", 1, "10.66.0.1/32", tenant=7))
    index = cluster.log.index
    with pytest.raises(ConflictError, match="acme has peers"):
        await cluster.api.tenants.delete_tenant("acme", ORIGIN)
    assert cluster.log.index == index


@pytest.mark.parametrize("suspension", ["never", "before", "at the start", "during the wait"])
async def test_a_deletion_that_a_new_peer_prevents_undoes_only_its_own_suspension(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, suspension: str
) -> None:
    tenants = cluster.api.tenants
    show_tenant = tenants.show_tenant

    async def suspend_if(moment: str) -> None:
        if suspension == moment:
            await cluster.apply(SuspendTenant(TenantId(7), True, ORIGIN))

    async def show_after_an_enrolment(tenant: int) -> object:
        await cluster.apply(enrol("late", 1, "10.66.0.1/32", tenant=7))
        await suspend_if("at the start")
        return await show_tenant(tenant)

    monkeypatch.setattr(tenants, "show_tenant", show_after_an_enrolment)
    monkeypatch.setattr(
        Confirmations, "wait_for_relay_usage", lambda _: suspend_if("during the wait")
    )
    await suspend_if("before")
    with pytest.raises(ConflictError, match="acme has peers") as refusal:
        await tenants.delete_tenant("acme", ORIGIN)
    assert cluster.machine.state.is_suspended(TenantId(7)) == (suspension != "never")
    is_advised = "wgmap tenant resume acme" in str(refusal.value)
    assert is_advised == (suspension not in ("never", "before"))
