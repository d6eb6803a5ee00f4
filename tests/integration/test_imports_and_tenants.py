"""Imports, tenants, backups and restores against a real server process."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from support.builders.admin_cluster import WGMAP, Ended
from support.fakes.responder import register
from support.lanes import drill
from support.processes.replica import ReplicaProcess
from support.waiting import TIMEOUT_S
from wgmap.errors import ExitCode
from wgmap.net import unix_streams
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.runtime.state_dir import make_keys

PEER = "127.0.0.7"


@asynccontextmanager
async def server(directory: Path) -> AsyncIterator[ReplicaProcess]:
    make(directory)
    replica = ReplicaProcess(directory)
    replica.start()
    try:
        client = await replica.attach()
        await client.close()
        yield replica
    finally:
        replica.kill()


def make(directory: Path) -> None:
    directory.mkdir(exist_ok=True)


async def wgmap(replica: ReplicaProcess, *arguments: str) -> Ended:
    process = await asyncio.create_subprocess_exec(
        WGMAP,
        "--socket",
        str(replica.admin),
        "--json",
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()
    assert process.returncode is not None
    return Ended(process.returncode, out.decode(), err.decode())


async def good(replica: ReplicaProcess, *arguments: str) -> Any:
    ended = await wgmap(replica, *arguments)
    assert ended.code == 0, ended.err
    return json.loads(ended.out)


def inventory(path: Path, count: int) -> str:
    with path.open("w") as file:
        for number in range(count):
            address = f"10.200.{number >> 8}.{number & 255}"
            peer = {"name": f"p{number}", "prefixes": [f"10.66.{number >> 8}.{number & 255}/32"]}
            file.write(json.dumps({**peer, "control_address": address}) + "\n")
    return str(path)


async def enrolled(replica: ReplicaProcess) -> None:
    await good(
        replica,
        "peer",
        "add",
        "a1",
        "--prefix",
        "10.66.250.0/24",
        "--control-address",
        PEER,
    )


async def registered(replica: ReplicaProcess, nonce: int, ttl: int = 60) -> int:
    """Register the peer, and return its current nonce afterwards."""
    client = await replica.attach()
    try:
        assert (await client.propose(register(PEER, nonce, "10.66.250.0/24", ttl=ttl))).applied
        (last,) = client.state.registrations.values()
        return last.nonce
    finally:
        await client.close()


@pytest.mark.guarantee
@pytest.mark.drill
async def test_importing_ten_thousand_peers_enrols_all_and_is_idempotent(tmp_path: Path) -> None:
    async with server(tmp_path / "ms1") as replica:
        file = inventory(tmp_path / "peers.jsonl", 10_000)
        assert (await good(replica, "peer", "import", file))["enrolled"] == 10_000
        status = await good(replica, "status")
        assert status["peers"] == 10_000
        replica.kill()
        replica.start()
        await (await replica.attach()).close()
        again = await good(replica, "peer", "import", file)
        assert (again["enrolled"], again["unchanged"]) == (0, 10_000)
        assert (await good(replica, "status"))["servers"][0]["applied_index"] > status["term"]


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_restore_on_a_new_server_can_be_finished_after_a_crash(tmp_path: Path) -> None:
    """Back up, restore on a new server, kill it during the restore, and finish the restore."""
    file = tmp_path / "wgmap.backup"
    names = tmp_path / "revoked"
    async with server(tmp_path / "old") as old:
        await enrolled(old)
        await good(old, "peer", "import", inventory(tmp_path / "peers.jsonl", 2000))
        assert await registered(old, 10) == 10
        backup = await good(old, "backup", str(file))
        assert (backup["peers"], backup["mappings"]) == (2001, 1)
        assert await registered(old, 11, ttl=61) == 11, "after the backup"
        alone = await wgmap(old, "peer", "revoke", "p7")
        assert alone.code == ExitCode.UNCONFIRMED, "no responder runs here that could confirm it"
    names.write_text("p7\n")

    async with server(tmp_path / "new") as new:
        restore = ("restore", str(file), "--revoke", str(names))
        running = asyncio.create_task(wgmap(new, *restore))
        await _restoring(new)
        new.kill()
        await running
        new.start()
        await (await new.attach()).close()
        before = await good(new, "status")
        if before["restoring"] or not before["peers"]:  # Otherwise it finished before the kill.
            view = await good(new, *restore)
            assert view["backup_of"] == backup["cluster_id"]
            assert view["cluster_id"] != backup["cluster_id"]
        status = await good(new, "status")
        assert (status["peers"], status["revoked"], status["mappings"]) == (2000, 1, 1)
        assert not status["restoring"]
        served = await good(new, "resolve", "10.66.250.1")
        assert (served["version"], served["ttl_s"]) == (1025, 3600)
        assert await registered(new, 11, ttl=61) == 11, "agents continue from their nonce"
        assert (await good(new, "resolve", "10.66.250.1"))["version"] == 1026
        actions = [row["action"] for row in await good(new, "audit", "--limit", "2")]
        assert actions == ["backup", "restore"], "a backup contains its own audit entry"
        refused = await wgmap(new, "peer", "set", "p7", "--limit", "1")
        assert (refused.code, "revoked" in refused.err) == (1, True)
        assert (await wgmap(new, *restore)).code == 1


@pytest.mark.guarantee
@pytest.mark.slow
async def test_the_audit_trail_records_each_backup_with_its_operator(tmp_path: Path) -> None:
    operator = PrivateKey.generate().public
    async with server(tmp_path / "ms1") as replica:
        make_keys(tmp_path / "ms1" / "state")
        await good(replica, "backup", str(tmp_path / "one"))
        await good(replica, "backup", str(tmp_path / "two"), "--encrypt-to", str(operator))
        rows = await good(replica, "audit", "--limit", "2")
    assert [(row["action"], row["subject"]) for row in rows] == 2 * [("backup", "ms1")]
    assert all(row["operator"] and row["time"] for row in rows)
    assert rows[0]["detail"] == "without the servers' keys"
    assert rows[1]["detail"] == f"with the keys of ms1, sealed to {operator}"


async def _restoring(replica: ReplicaProcess) -> None:
    """Wait until a restore has begun or ended."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            status = await good(replica, "status")
            if status["restoring"] or status["peers"]:
                return


@pytest.mark.slow
async def test_a_client_that_stops_reading_does_not_block_the_server(tmp_path: Path) -> None:
    async with server(tmp_path / "ms1") as replica:
        await good(replica, "peer", "import", inventory(tmp_path / "peers.jsonl", 3000))
        writers = []
        for path in ("/v1/backup", "/v1/backup", "/v1/events?follow=1"):
            _, writer = await unix_streams.connect(replica.admin)
            writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            await writer.drain()
            writers.append(writer)
        assert (await good(replica, "status"))["peers"] == 3000
        for writer in writers:
            writer.transport.abort()
        async with asyncio.timeout(TIMEOUT_S):
            while (await wgmap(replica, "backup", str(tmp_path / "b"))).code:
                pass


@pytest.mark.slow
@pytest.mark.parametrize("tenant", ["acme", *drill("default")])
async def test_a_tenants_changed_overlay_survives_a_kill_and_restart(
    tmp_path: Path, tenant: str
) -> None:
    async with server(tmp_path / "ms1") as replica:
        await good(replica, "tenant", "add", "acme")
        await good(replica, "tenant", "set", tenant, "--overlay", "172.16.0.0/12")
        replica.kill()
        replica.start()
        await (await replica.attach()).close()
        listed = await good(replica, "tenant", "list")
        overlays = {each["name"]: each["overlay"] for each in listed}
        assert overlays[tenant] == ["172.16.0.0/12"]


@pytest.mark.slow
async def test_tags_from_the_command_line_survive_a_restore(tmp_path: Path) -> None:
    file = tmp_path / "peers.jsonl"
    lines = [
        {
            "name": f"p{number}",
            "prefixes": [f"10.66.{number >> 8}.{number & 255}/32"],
            "control_address": f"10.200.{number >> 8}.{number & 255}",
            "tags": ["cpe", f"customer={number}"],
        }
        for number in range(1001)  # more than one page
    ]
    file.write_text("\n".join(map(json.dumps, lines)))
    backup = str(tmp_path / "wgmap.backup")
    async with server(tmp_path / "old") as old:
        await good(old, "peer", "import", str(file))
        identity = ("--prefix", "10.66.250.0/24", "--control-address", PEER)
        await good(old, "peer", "add", "a1", *identity, "--tag", "web", "--tag", "customer=7")
        assert (await good(old, "peer", "set", "a1", "--no-tags"))["tags"] == []
        await good(old, "peer", "set", "a1", "--tag", "db", "--tag", "customer=7")
        await good(old, "invite", "--tag", "laptop")
        assert [row["tags"] for row in await good(old, "invitation", "list")] == [["laptop"]]
        await good(old, "backup", backup)
    async with server(tmp_path / "new") as new:
        await good(new, "restore", backup)
        assert len(await good(new, "peer", "list", "--tag", "cpe", "--tag", "customer")) == 1001
        peers = await good(new, "peer", "list", "--tag", "customer=7")
    tags = {peer["name"]: peer["tags"] for peer in peers}
    assert tags == {"a1": ["customer=7", "db"], "p7": ["cpe", "customer=7"]}
