"""A real replica process with a real log, and a fake responder attached to it."""

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from support.fakes.responder import Client, register
from support.processes.replica import ReplicaProcess
from support.waiting import eventually
from wgmap.addresses import prefix_from_bytes
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import ResponderNote

PEER = "127.0.0.7"


@pytest.fixture
async def replica(tmp_path: Path) -> AsyncIterator[ReplicaProcess]:
    running = ReplicaProcess(tmp_path)
    running.start()
    yield running
    running.kill()


async def ask(replica: ReplicaProcess, method: str, path: str, body: Any = None) -> Any:
    url = f"http://admin/v1/{path}"
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(replica.admin))) as session,
        session.request(method, url, json=body) as answer,
    ):
        assert answer.status < 300, await answer.text()
        return await answer.json()


async def enrol(
    replica: ReplicaProcess, name: str = "a1", address: str = PEER, prefix: str = "10.66.1.0/24"
) -> None:
    body = {"name": name, "prefixes": [prefix], "control_address": address}
    await ask(replica, "POST", "peers", body)


def prefixes(client: Client) -> list[str]:
    return sorted(str(prefix_from_bytes(raw)) for _, raw in client.state.mappings)


def kept_by_replicas(state: State) -> int:
    """Count the rows that only replicas need, and that responders must not receive."""
    return len(state.version_floors) + len(state.audit)


async def test_a_replica_serves_the_registration_lookup_and_revocation_of_a_peer(
    replica: ReplicaProcess,
) -> None:
    client = await replica.attach()
    await client.until(lambda: client.state.cluster.id)
    await enrol(replica)
    assert (await client.propose(register(PEER, 1, "10.66.1.0/24"))).applied
    assert prefixes(client) == ["10.66.1.0/24"], "told before its end"
    mapping = await ask(replica, "GET", "resolve?eid=10.66.1.9")
    assert (mapping["found"], mapping["authoritative"], mapping["version"]) == (True, True, 1)
    peers = await ask(replica, "GET", "peers")
    assert [(peer["name"], peer["registered"]) for peer in peers] == [("a1", True)]
    revoking = asyncio.create_task(ask(replica, "POST", "peers/a1/revoke"))
    await client.until(lambda: client.state.revocations)
    assert not revoking.done(), "no responder has confirmed it yet"
    while not revoking.done():  # The admin may wait for a later entry than the client has yet.
        client.link.send(ResponderNote({"index": client.index}))
        await asyncio.wait([revoking], timeout=0.05)
    assert (await revoking)["unconfirmed"] == []
    assert prefixes(client) == []
    assert not kept_by_replicas(client.state)
    await client.close()


@pytest.mark.slow
async def test_an_acknowledged_registration_survives_a_kill_and_restart(
    replica: ReplicaProcess,
) -> None:
    client = await replica.attach()
    await enrol(replica)
    assert (await client.propose(register(PEER, 7, "10.66.1.0/24"))).applied
    index = client.index
    replica.kill()
    await client.close()
    replica.start()
    again = await replica.attach(index, client.state.cluster.id)
    assert (await again.propose(register(PEER, 3, "10.66.1.5/32"))).applied
    assert again.copies == 0, "it knew all but what came after its index"
    fresh = await replica.attach()
    assert prefixes(fresh) == ["10.66.1.0/24"], "the older one changed nothing"
    assert [value.nonce for value in fresh.state.registrations.values()] == [7]
    assert not kept_by_replicas(fresh.state)
    for each in (again, fresh):
        await each.close()


@pytest.mark.guarantee
@pytest.mark.slow
async def test_the_api_still_lists_peers_while_the_replica_restarts(
    replica: ReplicaProcess,
) -> None:
    client = await replica.attach()
    await enrol(replica)
    await client.close()
    assert replica.process is not None
    replica.process.kill()
    await replica.wait()
    assert [peer["name"] for peer in await ask(replica, "GET", "peers")] == ["a1"]

    async def is_unavailable() -> bool:
        return "try again" in await problem(replica)

    async def is_available() -> bool:
        return not await is_unavailable()

    await eventually(is_unavailable, "the admin process notices that the replica is gone")
    replica.start_again()
    await (await replica.attach()).close()
    await eventually(is_available, "the admin process reconnects")
    await enrol(replica, "a2", "127.0.0.8", "10.66.2.0/24")
    assert [peer["name"] for peer in await ask(replica, "GET", "peers")] == ["a1", "a2"]


async def problem(replica: ReplicaProcess) -> str:
    """Request the status, and return the error's detail; empty on success."""
    connector = aiohttp.UnixConnector(str(replica.admin))
    async with (
        aiohttp.ClientSession(connector=connector) as session,
        session.get("http://admin/v1/status") as answer,
    ):
        return str((await answer.json()).get("detail", ""))


@pytest.mark.slow
async def test_the_replica_exits_cleanly_on_sigterm(replica: ReplicaProcess) -> None:
    client = await replica.attach()
    assert await replica.terminate() == 0
    assert not replica.admin.exists()
    assert "Traceback" not in replica.output()
    await client.close()


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_damaged_log_gives_a_one_line_error_and_exit_code_74(
    replica: ReplicaProcess,
) -> None:
    client = await replica.attach()
    await enrol(replica)
    await client.close()
    await replica.terminate()
    (wal,) = (replica.directory / "state").glob("*wal*")
    data = bytearray(wal.read_bytes())
    data[len(data) // 3] ^= 0xFF
    wal.write_bytes(data)
    replica.start()
    assert await replica.wait() == 74
    last = replica.output().splitlines()[-1]
    assert last.startswith("wgmap-replica: ")
    assert wal.name in last
    assert "Traceback" not in replica.output()


@pytest.mark.slow
async def test_an_unknown_configuration_key_is_named_with_exit_code_2(tmp_path: Path) -> None:
    replica = ReplicaProcess(tmp_path)
    replica.config.write_text('[server]\nname = "ms1"\nstate_dir = "x"\nunknown = 1\n')
    replica.start()
    assert await replica.wait() == 2
    assert "server.unknown: unknown key" in replica.output()
    replica.kill()


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_burst_of_registrations_from_many_peers_is_fully_applied(
    replica: ReplicaProcess,
) -> None:
    client = await replica.attach()
    for number in range(1, 31):
        body = {
            "name": f"p{number}",
            "prefixes": [f"10.66.{number}.0/24"],
            "control_address": f"127.0.1.{number}",
        }
        await ask(replica, "POST", "peers", body)
    asked = (register(f"127.0.1.{n}", 1, f"10.66.{n}.0/24") for n in range(1, 31))
    ends = await asyncio.gather(*map(client.propose, asked))
    assert all(end.applied for end in ends)
    assert len(prefixes(client)) == 30
    await client.close()


@pytest.mark.slow
async def test_status_shows_a_single_server_as_the_authoritative_leader(
    replica: ReplicaProcess,
) -> None:
    client = await replica.attach()
    status = await ask(replica, "GET", "status")
    assert status["leader"] == "ms1"
    (server,) = status["servers"]
    assert (server["name"], server["state"], server["authoritative"]) == ("ms1", "leader", True)
    assert json.dumps(status)
    await asyncio.gather(*(client.barrier(number) for number in range(50)))
    await client.close()


def tcp_sockets(pid: int) -> list[str]:
    """List the TCP sockets of a process, of either family and in any state."""
    own = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            own.add(str(descriptor.readlink()))
    tables = (Path(f"/proc/{pid}/net/{name}").read_text() for name in ("tcp", "tcp6"))
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    return [row[1] for row in rows if f"socket:[{row[9]}]" in own]


@pytest.mark.slow
async def test_a_single_server_opens_no_tcp_port(replica: ReplicaProcess) -> None:
    client = await replica.attach()
    await enrol(replica)
    await client.propose(register(PEER, 1, "10.66.1.0/24"))
    assert replica.process is not None
    assert tcp_sockets(replica.process.pid) == []
    (server,) = (await ask(replica, "GET", "status"))["servers"]
    assert server["state"] == "leader", "its log runs, without a port"
    await client.close()
    with socket.create_server(("127.0.0.1", 0)) as listener:  # The control: a port is found.
        port = f"{listener.getsockname()[1]:04X}"
        assert any(address.endswith(f":{port}") for address in tcp_sockets(os.getpid()))
