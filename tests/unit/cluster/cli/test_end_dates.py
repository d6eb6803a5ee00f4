"""``--until`` and ``--owner`` in the commands, and the rules behind them."""

import time
from collections.abc import AsyncIterator
from datetime import datetime

import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, json_of, serving, wgmap
from support.builders.state_machine import ORIGIN
from wgmap.clock import wall_time
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.cli.times import parse_end
from wgmap_cluster.state.commands import RecordReports, SuspendAtEnd
from wgmap_cluster.state.groups import MAX_OWNED
from wgmap_cluster.state.rows import HostReport, Unlock


@pytest.fixture
async def cluster(tmp_path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock", servers=1) as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.1/32"))
        key = PrivateKey.generate().public
        await run(
            cluster,
            f"group add vpn --prefix 10.66.128.0/24 --address 192.0.2.9 --gateway-key {key}",
        )
        yield cluster


@pytest.fixture
def in_berlin(monkeypatch):
    with monkeypatch.context() as patched:
        patched.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


async def run(cluster: Cluster, line: str) -> str:
    ended = await wgmap(cluster, *line.split())
    return ended.out + ended.err


@pytest.mark.parametrize(
    ("typed", "end"),
    [
        ("2099-01-15", "2099-01-16T00:00:00+01:00"),
        ("2099-07-15 18:00", "2099-07-15T18:00:00+02:00"),
        ("2099-01-15T18:00Z", "2099-01-15T19:00:00+01:00"),
    ],
)
def test_a_day_is_included_and_a_time_is_local(in_berlin, typed, end) -> None:
    assert parse_end(typed) == end


@pytest.mark.parametrize(("typed", "most_s"), [("4h", 4 * 3600), ("9:30", 25 * 3600)])
def test_a_duration_and_a_time_of_day_lie_ahead(typed, most_s) -> None:
    assert 0 < datetime.fromisoformat(parse_end(typed)).timestamp() - wall_time() <= most_s


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("peer set a1 --until 2020-01-01", "has passed"),
        ("peer set a1 --until friday", "is not like"),
        ("peer set a1 --until 99999999999d", "is not like"),
        ("peer set a1 --until 2200-01-01", "before 2106"),
        ("peer set a1 --until 1h --no-until", "cannot be combined"),
        ("peer set a1 --owner ada", "a host has no owner"),
        ("peer set vpn --until 1h", "a group has no end date"),
        ("tenant set default --unlock-for 31d", "30 d"),
    ],
)
async def test_a_refusal_names_its_cause(cluster, line, cause) -> None:
    assert cause in await run(cluster, line)


async def test_lists_searches_and_verdicts_show_dates_and_locks(cluster, in_berlin) -> None:
    await run(cluster, "device add plain")
    assert "OWNER" not in await run(cluster, "device list")
    assert "has no owner" in await run(cluster, "device lock plain")
    printed = await run(cluster, "device add tech --until 2099-01-15 --owner ada@acme.example")
    assert "PrivateKey" in printed  # There is no page on which its owner could make a file.
    assert "only the help desk can unlock it" in printed
    _, row = (await run(cluster, "device list --search ada@")).splitlines()
    assert row.split()[-2:] == ["ada@acme.example", "2099-01-16T00:00+01:00"]
    assert "tech is locked" in await run(cluster, "policy why tech a1:22")
    assert "tech is locked" in await run(cluster, "trace tech")
    await run(cluster, "peer set tech --no-owner --no-until")
    assert "UNTIL" not in await run(cluster, "device list")


async def test_a_person_owns_a_limited_number_of_devices(cluster) -> None:
    printed = [await run(cluster, f"device add d{n} --owner ada") for n in range(MAX_OWNED + 1)]
    assert [f"ada owns {MAX_OWNED} devices" in text for text in printed[-2:]] == [False, True]
    await run(cluster, "peer delete d0 --yes")
    assert "PrivateKey" in await run(cluster, "device add d0 --owner ada")


async def test_an_unlock_from_the_future_does_not_count(cluster) -> None:
    await run(cluster, "device add phone --owner ada")
    device = replace(cluster.machine.state.peer("phone", 0), unlock=Unlock(2000, bytes(4), 1000))
    assert [bool(device.unlock_at(at)) for at in (900, 1000, 2000)] == [False, True, False]


async def test_a_host_is_suspended_at_its_date_and_resumed_only_with_another(cluster) -> None:
    state = cluster.machine.state
    await cluster.apply(state_machine.set_peer(cluster.machine, "a1", until=1000))
    [(_, number)] = state.host_ends
    await cluster.apply(SuspendAtEnd(number, 999, ORIGIN))
    assert state.peers[number].is_active
    await cluster.apply(SuspendAtEnd(number, 1000, ORIGIN))
    assert (state.peers[number].suspended, state.peers[number].locked) == (True, False)
    assert not state.host_ends
    assert "first give it another" in await run(cluster, "peer resume a1")
    assert "stays suspended" in await run(cluster, "peer set a1 --until 1h")
    assert "a1 is resumed" in await run(cluster, "peer resume a1")


async def test_an_invitation_passes_its_date_on_and_does_not_outlast_it(cluster) -> None:
    created = await json_of(cluster, "invite", "--until=10min", "--valid=2d")
    assert 500 < created["valid_s"] <= 600
    [row] = cluster.machine.state.invitations.values()
    assert row.deadline <= row.spec.until <= wall_time() + 600


async def test_status_names_a_gateway_that_keeps_no_deadlines(cluster) -> None:
    await run(cluster, "peer set a1 --group vpn")
    address = cluster.machine.state.peer("a1", 0).control_address
    await cluster.apply(RecordReports(((address, HostReport("0.4.0", (), b"", "")),)))
    await cluster.api.fleet.settle()
    assert "keeps no deadlines" not in await run(cluster, "status")
    await run(cluster, "device add tech --until 1h")
    assert "keeps no deadlines" in await run(cluster, "status")
