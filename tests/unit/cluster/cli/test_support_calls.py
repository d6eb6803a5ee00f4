"""``peer show`` and ``trace`` say what an agent sees now, and ``--since`` selects a time."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from support.builders import groups
from support.builders.admin_cluster import Cluster, json_of, serving, wgmap
from support.builders.state_machine import enrol, key, register
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.protocol.inspection import DeviceAnswer, HostAnswer, Pings, Sighting
from wgmap_cluster.admin.api import inspection
from wgmap_cluster.cli.times import parse_time
from wgmap_cluster.state.commands import Hold, SetPresence
from wgmap_cluster.state.rows import Presence
from wgmap_cluster.stream.messages import InspectionReply

HOME = Sighting(bytes((198, 51, 100, 7)), 4000, 12.0)
OFFICE = Sighting(bytes((203, 0, 113, 9)), 666, 3.0)
GROUP, MEMBER, PHONE = map(PeerNumber, (1, 2, 3))


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(inspection, "PAUSES_S", (0.01,))
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(groups.add(groups.group("access", "10.66.128.0/24")))
        await cluster.apply(groups.add(groups.member("gw1", 2, "10.66.0.1/32")))
        await cluster.apply(groups.add(groups.device("phone", 3, "10.66.128.3/32")))
        await cluster.apply(register(2, 1, "10.66.0.1/32"))
        await cluster.apply(Hold(GROUP, MEMBER, 0))
        await cluster.apply(SetPresence((Presence(MEMBER, True, 0), Presence(PHONE, True, 0))))
        yield cluster


async def shown(cluster: Cluster, answer: DeviceAnswer | HostAnswer | None, command: str) -> str:
    cluster.responders.inspected = InspectionReply(0, answer)
    return " ".join((await wgmap(cluster, *command.split())).out.split())


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (DeviceAnswer(0, True, HOME, 2048, 1), "endpoint: 198.51.100.7:4000 last handshake: 12"),
        (DeviceAnswer(0, True, HOME, 2048, 1), "bytes: 2.00 KiB from it, 1 B to it"),
        (DeviceAnswer(0, failing=HOME), "from 198.51.100.7:4000, 12 s ago, but none completes"),
        (DeviceAnswer(0, True, HOME, other_place=OFFICE), "its file is used in two places"),
        (DeviceAnswer(0, True, Sighting(b"12345", 1, 0)), "endpoint: an invalid address"),
        (HostAnswer(0, 1, 1, ()), "name: phone"),
        (None, "name: phone"),
    ],
)
async def test_peer_show_has_what_a_devices_gateway_knows(
    cluster: Cluster, answer: DeviceAnswer | None, text: str
) -> None:
    index = cluster.log.index
    assert text in await shown(cluster, answer, "peer show phone")
    assert {(each.agent, each.question.pings) for each in cluster.responders.questions} == {
        (MEMBER, 0)
    }
    assert cluster.log.index == index


@pytest.mark.parametrize("answered", [20, 13])
async def test_a_trace_does_not_say_ok_of_a_device_that_loses_packets(
    cluster: Cluster, answered: int
) -> None:
    answer = DeviceAnswer(0, True, HOME, pings=Pings(20, (0.03,) * answered))
    cluster.responders.inspected = InspectionReply(0, answer)
    step = (await json_of(cluster, "trace", "phone"))["steps"][-1]
    assert f"{20 - answered} of 20 lost, 30.0 ms" in step["detail"]
    assert bool(step["ok"]) == (answered == 20)


async def test_a_host_cannot_learn_the_names_of_another_tenants_peers(cluster: Cluster) -> None:
    await cluster.set_tenant(7)
    for name, number, tenant in ("near", 5, 0), ("foreign", 6, 7):
        address = f"10.66.0.{number}/32"
        await cluster.apply(enrol(name, number, address, tenant=tenant))
        await cluster.apply(register(number, 1, address, data=50 + number, tenant=TenantId(tenant)))
    cluster.responders.inspected = InspectionReply(0, HostAnswer(0, 3, 2, (key(55), key(56))))
    view = (await json_of(cluster, "peer", "show", "gw1"))["inspection"]
    assert (view["tunnels"], view["relayed"], view["relayed_peers"]) == (3, 2, ["near"])


async def test_events_begin_at_a_time(cluster: Cluster) -> None:
    await json_of(cluster, "peer", "suspend", "phone")
    for command in "events", "audit":
        assert "suspend" in (await wgmap(cluster, command, "--since=1h")).out
        assert "suspend" not in (await wgmap(cluster, command, "--since=2999-01-01")).out


def test_a_time_of_day_is_the_last_one_that_the_clock_has_shown() -> None:
    for hour in range(24):
        since = parse_time(f"{hour}:30")
        assert 0 <= datetime.now(UTC).timestamp() - since <= 25 * 3600
        assert datetime.fromtimestamp(since).astimezone().minute == 30
