"""``wgmap usage`` and its metric, in front of an in-memory cluster."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders import groups
from support.builders.admin_cluster import Cluster, serving, wgmap
from support.builders.state_machine import ORIGIN
from support.fakes.contacts import Responders
from wgmap.cli.api_client import Client
from wgmap.errors import TooFastError
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.protocol.shared_gateways import SeatReport
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.api.executor import Executor
from wgmap_cluster.admin.api.gateways import Gateways
from wgmap_cluster.admin.metrics import usage_family
from wgmap_cluster.state.commands import Reading, RecordUsage
from wgmap_cluster.state.rows import Traffic
from wgmap_cluster.stream import log_share
from wgmap_cluster.stream.messages import DeviceUsage

PATHS = "GATEWAY", "EXIT", "RELAY", "OTHER"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.set_tenant(7, name="acme")
        yield cluster


def new_key() -> str:
    return str(PrivateKey.generate().public)


async def test_usage_prints_billing_advice_except_with_json(cluster: Cluster) -> None:
    assert "bill GATEWAY and RELAY" in (await wgmap(cluster, "usage")).err
    assert "do not bill" in (await wgmap(cluster, "usage", "--devices")).err
    assert not (await wgmap(cluster, "usage", "--json")).err


async def test_the_table_the_json_and_the_metric_agree(cluster: Cluster) -> None:
    await cluster.apply(
        RecordUsage("ms1", (Reading(TenantId(7), b"", Traffic(2048, 2, 3, 4, 5, 6, 7, 8)),))
    )
    lines = (await wgmap(cluster, "usage")).out.splitlines()
    assert [re.split("  +", line) for line in lines] == [
        ["TENANT", *(f"{path} {way}" for path in PATHS for way in ("IN", "OUT"))],
        ["default", *["0 B"] * 8],
        ["acme", "2.00 KiB", "2 B", "3 B", "4 B", "5 B", "6 B", "7 B", "8 B"],
    ]
    [row] = json.loads((await wgmap(cluster, "usage", "--tenant", "acme", "--json")).out)
    samples = usage_family(cluster.machine.state, cluster.machine.state.usage).samples
    assert {sample.labels["tenant"] for sample in samples} == {row.pop("tenant")}
    assert {"{path}_{direction}".format(**sample.labels): sample.value for sample in samples} == row


async def test_only_the_machines_of_a_tenants_own_gateway_can_add_to_its_usage(
    cluster: Cluster,
) -> None:
    async def post(path: str, **body: object) -> None:
        await asyncio.to_thread(Client(cluster.socket).change, "POST", f"/v1/{path}", body)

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
        await asyncio.to_thread(Client(cluster.socket).change, "POST", f"/v1/{path}", body)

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
