"""The whole product on a real etcd of three members: migration to it, and disaster recovery."""

import asyncio
import json
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from support.lab import Lab, execute, program, running_lab
from support.waiting import eventually
from wgmap.config import to_toml
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.faults import etcd, servers
from wgmap_chaos.lab import founding
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_chaos.workloads.flow import Flow

pytestmark = [pytest.mark.netns, pytest.mark.three_servers]

BRIDGE_ADDRESS = "192.0.2.250"
RECONNECT_S = 270.0  # WireGuard replaces an idle session after two minutes.
INCOMPLETE = 3  # the exit code of a backup that may lack changes


async def enrol(lab: Lab, number: int) -> None:
    key = str(PrivateKey.generate().public)
    peer = {"name": f"new{number}", "prefixes": [f"10.66.99.{number}/32"], "control_key": key}
    await lab.change("POST", "/v1/peers", peer)


async def revoked_by_name(lab: Lab, server: str) -> dict[str, bool]:
    return {peer["name"]: peer["revoked"] for peer in await lab.get(server, "/v1/peers") or ()}


async def problems(lab: Lab, server: str) -> str:
    status = await lab.get(server, "/v1/status") or {"problems": ()}
    return "\n".join(problem["what"] for problem in status["problems"])


def applied_index(lab: Lab, name: str) -> int:
    status = json.loads(lab.wgmap("status", "--json", server=lab.server(name), check=False))
    return int(next(row["applied_index"] for row in status["servers"] if row["name"] == name))


async def reaches(lab: Lab, source: str, target: str) -> bool:
    ends = lab.agent(source), lab.agent(target)
    return await asyncio.to_thread(lab.ping, *ends, wait_s=2.0) is not None


async def refound(lab: Lab, backup: Path, etcd_settings: Mapping[str, Any]) -> None:
    """Follow docs/reference/etcd.md: stop all servers, keep only their keys, and restore."""
    first, *others = lab.file.servers
    for server in lab.file.servers:
        await servers.terminate(lab, server.name)
        for path in server.state_dir.iterdir():
            if path.suffix != ".key" and not path.is_dir():
                path.unlink()
        settings = tomllib.loads(server.config.read_text())
        server.config.write_text(to_toml({**settings, "etcd": etcd_settings}))
    await asyncio.to_thread(founding.init, first.netns, first.config)
    await asyncio.to_thread(lab.start_servers, first.name)

    async def leads() -> bool:
        status = await lab.get(first.name, "/v1/status")
        return bool(status and status["leader"] and status["cluster_id"])

    await eventually(leads, "the founder leads")
    await asyncio.to_thread(lab.wgmap, "restore", str(backup))
    for server in others:
        invitation = await asyncio.to_thread(lab.wgmap, "server", "invite", server.name)
        await asyncio.to_thread(founding.join, server.netns, server.config, invitation)
    await asyncio.to_thread(lab.start_servers)

    async def is_healthy() -> bool:
        status = await lab.get(first.name, "/v1/status")
        rows = status["servers"] if status else ()
        return sum(bool(row["authoritative"]) for row in rows) == len(lab.server_names)

    await eventually(is_healthy, "all servers are authoritative")


async def wait_until_reconnected(lab: Lab, name: str) -> None:
    """Wait until an agent has registered a new address with the new cluster."""

    async def is_current() -> bool:
        return not await lab.mapping_problem(name)

    await lab.movers[name].move()
    await eventually(is_current, f"{name} registers again", RECONNECT_S)


async def test_one_server_and_two_members_of_etcd_are_enough(tmp_path: Path) -> None:
    with running_lab(tmp_path, "--engine=etcd", "--servers=2", "--agents=2") as lab:
        source, target = lab.file.agents
        assert lab.status()["engine"] == "etcd"
        assert all(member.pid for member in lab.file.etcd)
        assert lab.ping(source, target) is not None

        lab.etcd.leader().kill()
        await enrol(lab, 1)
        await servers.power_off(lab, "ms1")  # One server of two is no majority.
        await lab.change("POST", f"/v1/peers/{target.name}/revoke")
        assert await revoked_by_name(lab, "ms2") == {"a1": False, "a2": True, "new1": False}

        def has_no_tunnel() -> bool:
            return not lab.run(source.netns, "wg", "show", source.data_interface, "peers").split()

        await eventually(has_no_tunnel, "the tunnel to the revoked peer ends")


@pytest.mark.guarantee
@pytest.mark.drill
async def test_the_engine_changes_without_touching_a_host_or_losing_a_packet(
    tmp_path: Path,
) -> None:
    with running_lab(tmp_path / "lab", "--agents", "3") as lab:
        source, target, _ = agents = lab.file.agents
        bridge = lab.file.underlay_bridge
        lab.run(bridge.netns, "ip", "address", "add", f"{BRIDGE_ADDRESS}/24", "dev", bridge.name)
        with EtcdCluster(tmp_path / "etcd", address=BRIDGE_ADDRESS, netns=bridge.netns) as cluster:
            assert lab.ping(source, target) is not None
            async with Flow(source.netns, target.netns, target.eids[0], linger_s=8.0) as flow:
                await asyncio.to_thread(lab.wgmap, "backup", str(tmp_path / "backup"))
                await refound(lab, tmp_path / "backup", cluster.settings())
                await wait_until_reconnected(lab, "a3")
                await eventually(lambda: reaches(lab, "a1", "a3"), "a first contact", RECONNECT_S)
            assert {lab.status(server)["engine"] for server in lab.file.servers} == {"etcd"}
        assert flow.record.sent
        assert flow.record.lost == []
        assert [agent.pids for agent in lab.file.agents] == [agent.pids for agent in agents]


@pytest.mark.drill
async def test_nothing_acknowledged_is_lost_when_etcd_is_restored_from_an_old_snapshot(
    tmp_path: Path,
) -> None:
    with running_lab(tmp_path / "lab", "--engine", "etcd", "--agents", "4") as lab:
        lab.etcd.save_snapshot(tmp_path / "snapshot")
        await enrol(lab, 1)
        await lab.change("POST", "/v1/peers/a4/revoke")
        acknowledged = {"a1": False, "a2": False, "a3": False, "a4": True, "new1": False}

        async def all_report(text: str) -> bool:
            return all([text in await problems(lab, name) for name in lab.server_names])

        async with etcd.killed(lab, lab.etcd.members):
            await eventually(lambda: all_report("etcd does not answer"), "the outage is reported")
            assert lab.ping(lab.agent("a1"), lab.agent("a2")) is not None
            lab.etcd.restore_snapshot(tmp_path / "snapshot")
        await eventually(lambda: all_report("etcd was restored"), "the loss is reported")
        assert lab.ping(lab.agent("a1"), lab.agent("a3")) is not None
        assert not await reaches(lab, "a1", "a4"), "a revoked peer has returned"

        newest = max(lab.file.servers, key=lambda server: applied_index(lab, server.name))
        wgmap = (program("wgmap"), "--socket", str(newest.admin_socket))
        backup = execute(*wgmap, "backup", str(tmp_path / "backup"))
        assert backup.returncode == INCOMPLETE, backup.stderr
        await refound(lab, tmp_path / "backup", lab.etcd.settings("/wgmap-2/"))

        for name in lab.server_names:
            assert await revoked_by_name(lab, name) == acknowledged
        await wait_until_reconnected(lab, "a3")
        await eventually(lambda: reaches(lab, "a2", "a3"), "a first contact", RECONNECT_S)
