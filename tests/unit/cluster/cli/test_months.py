"""Each reported byte is on the bill of exactly one month, also after its customer has left."""

import csv
import io
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders import groups
from support.builders.admin_cluster import Cluster, json_of, serving, wgmap
from support.builders.formats import as_upgraded
from support.builders.state_machine import ORIGIN, enrol
from wgmap.identifiers import TenantId
from wgmap_cluster.admin.api.bills import format_month, parse_month
from wgmap_cluster.state import billing
from wgmap_cluster.state.commands import CloseMonth, DeletePeer, Reading, RecordUsage
from wgmap_cluster.state.rows import Traffic

ACME = TenantId(7)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await begin(cluster, "2026-11")
        await cluster.set_tenant(ACME, name="acme")
        yield cluster


async def begin(cluster: Cluster, month: str) -> None:
    while billing.is_due(cluster.machine.state, parse_month(month)):
        await cluster.apply(CloseMonth(parse_month(month), 0))


async def relay(cluster: Cluster, count: int, tenant: int = ACME) -> None:
    """Report bytes from a counter that is new, so that they are all added."""
    epoch = cluster.log.index.to_bytes(8)
    reading = Reading(TenantId(tenant), epoch, Traffic(relay_in=count, other_in=10**6))
    await cluster.apply(RecordUsage("ms1", (reading,)))


async def bill(cluster: Cluster, month: str, *fields: str) -> dict[str, object]:
    rows = await json_of(cluster, "usage", "--month", month)
    return {
        row["tenant"]: tuple(row[field] for field in fields) if fields else row["to_bill"]
        for row in rows
        if row["tenant"] != "default"
    }


async def test_december_is_billed_in_january(cluster: Cluster) -> None:
    for month, count in ("2026-11", 1), ("2026-12", 20), ("2026-12", 300), ("2027-01", 4000):
        await begin(cluster, month)
        await relay(cluster, count)
    months = "2026-11", "2026-12", "2027-01"
    assert [(await bill(cluster, month))["acme"] for month in months] == [1, 320, 4000]
    assert (await json_of(cluster, "usage", "--tenant=acme"))[0]["to_bill"] == 4321


async def test_thirteen_past_months_are_kept_also_of_a_deleted_tenant(cluster: Cluster) -> None:
    await relay(cluster, 5)
    await json_of(cluster, "tenant", "delete", "acme")
    first = parse_month("2026-11")
    for month in range(first + 1, first + 14):
        await begin(cluster, format_month(month))
    assert await bill(cluster, "2026-11", "to_bill", "deleted") == {"acme": (5, True)}
    assert await bill(cluster, "2026-12") == {}
    await begin(cluster, format_month(first + 14))
    assert "only for 2026-12, " in (await wgmap(cluster, "usage", "--month=2026-11")).err
    assert not cluster.machine.state.deleted_tenants


async def test_a_month_has_the_most_hosts_and_devices_at_one_time(cluster: Cluster) -> None:
    await cluster.apply(groups.add(groups.group("access", "10.66.128.0/24", tenant=ACME)))
    await cluster.apply(groups.add(groups.device("phone", 9, "10.66.128.3/32", tenant=ACME)))
    for number in 1, 2:
        await cluster.apply(enrol(f"h{number}", number, f"10.66.0.{number}/32", tenant=ACME))
    for name in "h1", "phone":
        await cluster.apply(DeletePeer(name, ACME, ORIGIN))
    await begin(cluster, "2026-12")
    assert await bill(cluster, "2026-11", "hosts", "devices") == {"acme": (2, 1)}
    assert await bill(cluster, "2026-12", "hosts", "devices") == {"acme": (1, 0)}


async def test_bytes_that_arrive_while_a_month_is_closed_are_billed_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(billing, "TENANTS_PER_COMMAND", 1)
    for number in 8, 9:
        await cluster.set_tenant(number)
    steps = 0
    while billing.is_due(cluster.machine.state, parse_month("2026-12")):
        await cluster.apply(CloseMonth(parse_month("2026-12"), 0))
        steps += 1
        for number in 7, 8, 9:
            await relay(cluster, 1, number)
    november, december = await bill(cluster, "2026-11"), await bill(cluster, "2026-12")
    assert {name: november[name] + december[name] for name in november} == dict.fromkeys(
        ("acme", "t8", "t9"), steps
    )


async def test_a_wrong_clock_loses_no_month(cluster: Cluster) -> None:
    await relay(cluster, 1)
    await begin(cluster, "2046-01")
    await relay(cluster, 20)
    await begin(cluster, "2026-11")
    await relay(cluster, 300)
    await begin(cluster, "2026-12")
    assert await bill(cluster, "2026-11") == {"acme": 321}


async def test_clocks_that_are_ahead_lose_no_deleted_tenant(cluster: Cluster) -> None:
    await cluster.set_tenant(8)
    for tenant, month in ("t8", "2046-01"), ("acme", "2046-02"):
        await relay(cluster, 1)
        await json_of(cluster, "tenant", "delete", tenant)
        await begin(cluster, month)
    await begin(cluster, "2026-11")
    assert await bill(cluster, "2026-11") == {"acme": 2, "t8": 0}


async def test_a_first_month_that_was_ahead_is_corrected_after_a_day(cluster: Cluster) -> None:
    judge = billing.MonthJudge()

    def is_due(month: str, days: float) -> bool:
        return judge.is_due(cluster.machine.state, parse_month(month), days * 86_400)

    assert (is_due("2026-10", 0), is_due("2026-11", 0.5), is_due("2026-10", 1.1)) == (False,) * 3
    assert (is_due("1970-01", 5), is_due("2026-10", 5), is_due("2026-12", 5)) == (False, True, True)


def believes(cluster: Cluster, month: str) -> list[bool]:
    """Return whether the leader opens a month at once, and after a day of clocks that show it."""
    judge = billing.MonthJudge()
    state = cluster.machine.state
    return [judge.is_due(state, parse_month(month), now) for now in (0, billing.STEP_BACK_S)]


@pytest.mark.parametrize(
    "months",
    [["2026-12"], ["2026-12", "2027-01"], ["2027-01", "2027-02", "2027-03"]],
    ids=["one month", "two months", "behind an old gap"],
)
async def test_clocks_that_are_behind_open_no_closed_month(
    cluster: Cluster, months: list[str]
) -> None:
    for month in months:
        await begin(cluster, month)
    assert believes(cluster, "2026-11") == [False, False]


async def test_a_jump_over_months_is_undone_with_its_bytes(cluster: Cluster) -> None:
    await relay(cluster, 1)
    for month, size, verdicts in ("2046-01", 20, [True, True]), ("2046-02", 300, [False, True]):
        await begin(cluster, month)
        await relay(cluster, size)
        assert believes(cluster, "2026-11") == verdicts
    await begin(cluster, "2026-11")
    assert (await bill(cluster, "2026-11"))["acme"] == 321


async def test_a_new_tenant_of_an_old_name_and_number_has_a_row_of_its_own(
    cluster: Cluster,
) -> None:
    await relay(cluster, 1)
    await json_of(cluster, "tenant", "delete", "acme")
    await cluster.set_tenant(ACME, name="acme")
    await relay(cluster, 20)
    for options in ["--tenant=acme"], ["--search=acm"], ["--search=acm", "--limit=1"]:
        rows = await json_of(cluster, "usage", "--month=2026-11", *options)
        assert [(row["deleted"], row["to_bill"]) for row in rows] == [(True, 1), (False, 20)]


@pytest.mark.parametrize("text", ["=1+1", "+49 30 1", "-2", "@SUM(A1)", 'a;=1,"b"', "Bäckerei"])
async def test_a_description_stays_text_in_a_spreadsheet(cluster: Cluster, text: str) -> None:
    await json_of(cluster, "tenant", "set", "acme", f"--description={text}")
    await relay(cluster, 5)
    out = (await wgmap(cluster, "usage", "--month=2026-11", "--csv")).out
    assert out.startswith("\ufeffmonth,tenant,description,to_bill,hosts,devices,")
    row = list(csv.DictReader(io.StringIO(out, newline="")))[-1]
    assert (row["description"].replace("'", ""), row["to_bill"]) == (text, "5")
    for separator in ",;":
        cells = (
            cell for line in csv.reader(io.StringIO(out), delimiter=separator) for cell in line
        )
        assert not [cell for cell in cells if cell.startswith(tuple("=+-@"))]


async def test_a_backup_has_the_months(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.set_tenant(8, name="gone")
    for number in 7, 8:
        await relay(cluster, number, number)
    await json_of(cluster, "tenant", "delete", "gone")
    await begin(cluster, "2026-12")
    await json_of(cluster, "backup", str(tmp_path / "backup"))
    async with serving(tmp_path / "new.sock") as new:
        await begin(new, "2027-01")
        await json_of(new, "restore", str(tmp_path / "backup"))
        await begin(new, "2027-01")
        assert await bill(new, "2026-11") == {"acme": 7, "gone": 8}


async def test_the_first_month_after_an_upgrade_lacks_the_older_bytes_and_says_so(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.set_tenant(ACME, name="acme")
        await relay(cluster, 1)
        assert "confirm-upgrade" in (await wgmap(cluster, "usage", "--month=2026-11")).err
        while billing.is_due(cluster.machine.state, parse_month("2026-11")):
            await cluster.apply(CloseMonth(parse_month("2026-11"), 1_794_700_800))
        await relay(cluster, 20)
        assert await bill(cluster, "2026-11") == {"acme": 20}
        assert "before 2026-11-15" in (await wgmap(cluster, "usage", "--month=2026-11")).err


async def test_a_number_is_a_name_only_when_no_server_can_be_rolled_back(cluster: Cluster) -> None:
    assert (await json_of(cluster, "tenant", "add", "10001"))["name"] == "10001"
    as_upgraded(cluster.machine.state)
    assert "confirm-upgrade" in (await wgmap(cluster, "tenant", "add", "10002")).err
