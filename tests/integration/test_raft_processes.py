"""Raft server processes are killed, paused, attacked, and given full, broken or slow disks."""

import asyncio
import contextlib
import pickle  # noqa: TID251  # to attack with
import random
import shutil
import signal
import struct
import zlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.lanes import drill
from support.processes.raft import ProcessCluster, ServerProcess
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.raft.directory import check_state

pytestmark = [pytest.mark.slow, pytest.mark.guarantee]

BUSY = {
    "snapshot_entries": 150,
    "retain_entries": 20,
    "install_timeout_s": 1.5,
    "chunk_bytes": 512,
    "window_bytes": 4096,
}
# Detached, so that the process that is killed and waited for is the server itself.
STRACE = ("strace", "-D", "-f", "-qq", "-o", "/dev/null")
needs_strace = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")


@pytest.fixture
async def busy(tmp_path: Path) -> AsyncIterator[ProcessCluster]:
    async with ProcessCluster(tmp_path, 3, **BUSY) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def writing(
    cluster: ProcessCluster, each: int = 4, only: ServerProcess | None = None
) -> AsyncIterator[None]:
    """Run ``each`` writers for every server during the block, or for ``only`` one server."""
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for server in [only] if only else cluster.servers:
            for _ in range(each):
                tasks.create_task(cluster.write_until(stop, server))
        try:
            yield
        finally:
            stop.set()


async def more(cluster: ProcessCluster, count: int) -> None:
    goal = len(cluster.acknowledged) + count
    await eventually(lambda: len(cluster.acknowledged) >= goal)


async def test_killing_servers_singly_and_all_at_once_loses_no_acknowledged_write(
    busy: ProcessCluster,
) -> None:
    rng = random.Random(1)
    async with writing(busy):
        for round_number in range(8):
            await more(busy, 100)
            victims = busy.servers if round_number % 4 == 3 else [rng.choice(busy.servers)]
            await asyncio.gather(*(victim.kill() for victim in victims))
            if len(victims) == 1:
                await more(busy, 100)  # The victim will need a snapshot.
            for victim in victims:
                await victim.start()
    await busy.require_nothing_lost()
    assert len(busy.acknowledged) > 800


@needs_strace
@pytest.mark.parametrize(
    ("file", "call"),
    [
        ("raft.snapshot.new", "write"),
        ("raft.wal.new", "rename"),
        ("raft.snapshot.in", "fdatasync"),
        *drill(
            ("raft.snapshot.new", "fdatasync"),
            ("raft.wal.new", "write"),
            ("raft.snapshot.in", "write"),
        ),
    ],
)
async def test_a_kill_during_a_snapshot_or_compaction_loses_no_acknowledged_write(
    file: str, call: str, busy: ProcessCluster
) -> None:
    """A server is killed at a system call of a snapshot, a compaction or a snapshot's install."""
    victim = busy.servers[1]
    path = victim.state_dir / file
    await victim.kill()
    if file == "raft.snapshot.in":
        async with writing(busy):
            await _logs_begin_behind(busy, victim)
    await victim.start(*STRACE, "-P", str(path), "-e", f"inject={call}:signal=KILL")
    # The victim sets the pace, because a server that lags writes no snapshot of its own.
    async with writing(busy, 12, only=victim):
        code, errors = await victim.wait()
    assert code == -signal.SIGKILL, errors
    assert path.exists(), "the file was left unfinished"

    async with writing(busy):
        await more(busy, 50)
        await victim.start()
    await busy.require_nothing_lost()


async def _logs_begin_behind(cluster: ProcessCluster, down: ServerProcess) -> None:
    """Wait until the other servers have compacted away the entries that a dead server needs."""
    state = check_state(down.state_dir)
    has = max(state.last_index, state.snapshot_index)
    async with asyncio.timeout(TIMEOUT_S):
        for server in cluster.servers:
            while server is not down and (await server.call("stats"))["first_index"] <= has:
                await more(cluster, 20)


async def test_a_paused_leader_serves_no_stale_read_after_it_resumes(busy: ProcessCluster) -> None:
    leader = await busy.leader()
    others = [server for server in busy.servers if server is not leader]
    async with writing(busy, each=2):
        await more(busy, 50)
        leader.signal(signal.SIGSTOP)
        pending = [asyncio.create_task(busy.write(leader)) for _ in range(5)]
        read = asyncio.create_task(leader.call("read"))
        before = [(await other.call("stats"))["first_index"] for other in others]
        await more(busy, 400)
        after = [(await other.call("stats"))["first_index"] for other in others]
        assert all(then < now for then, now in zip(before, after, strict=True))  # compacted
        count = len(busy.acknowledged)
        leader.signal(signal.SIGCONT)
        reply = await read
        assert reply["at"] is None or reply["count"] >= count
        await asyncio.gather(*pending)
    await busy.require_nothing_lost()
    assert all(server.running for server in others)


@needs_strace
@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        ("fdatasync", "EIO", "cannot sync: Input/output error"),
        ("write", "ENOSPC", "cannot write: No space left on device"),
    ],
)
async def test_a_disk_error_stops_the_server_and_loses_no_acknowledged_write(
    call: str, error: str, text: str, tmp_path: Path
) -> None:
    async with ProcessCluster(tmp_path, 3) as cluster:
        victim = cluster.servers[0]
        await victim.kill()
        wal = victim.state_dir / "raft.wal"
        inject = f"inject={call}:error={error}:when=30+"
        await victim.start(*STRACE, "-P", str(wal), "-e", inject)
        async with writing(cluster):
            code, output = await victim.wait()
            await more(cluster, 50)
            await victim.start()
        await cluster.require_nothing_lost()
    assert code == 70
    assert f"fatal: {wal}: {text}" in output


@needs_strace
@pytest.mark.parametrize(
    ("helper", "call", "error", "text"),
    [
        ("raft.snapshot.new", "write", "ENOSPC", "cannot write: No space left on device"),
        ("raft.snapshot.new", "fdatasync", "EIO", "cannot sync: Input/output error"),
        ("raft.wal.new", "write", "ENOSPC", "cannot write: No space left on device"),
        ("raft.wal.new", "rename", "EIO", "cannot replace: Input/output error"),
    ],
)
async def test_a_disk_error_in_a_snapshot_or_compaction_stops_the_server_without_data_loss(
    helper: str, call: str, error: str, text: str, tmp_path: Path
) -> None:
    async with ProcessCluster(tmp_path, 3, **BUSY) as cluster:
        victim = cluster.servers[0]
        await victim.kill()
        path = victim.state_dir / helper
        await victim.start(*STRACE, "-P", str(path), "-e", f"inject={call}:error={error}")
        # The victim sets the pace, because a server that lags writes no snapshot of its own.
        async with writing(cluster, 12, only=victim):
            code, output = await victim.wait()
        async with writing(cluster):
            await more(cluster, 50)
            await victim.start()
        await cluster.require_nothing_lost()
    assert code == 70
    assert text in output
    assert f"fatal: {victim.state_dir}/{helper.removesuffix('.new')}" in output


@needs_strace
async def test_a_leader_blocked_in_fsync_is_replaced_and_its_late_replies_are_correct(
    tmp_path: Path,
) -> None:
    """The blocked fsync stops the leader's event loop, so another server is elected."""
    async with ProcessCluster(tmp_path, 3) as cluster:
        victim = cluster.servers[0]
        await victim.kill()
        trace = (*STRACE, "-P", str(victim.state_dir / "raft.wal"))
        await victim.start(*trace, "-e", "inject=fdatasync:delay_enter=3000000:when=200")
        await cluster.leader()
        assert (await victim.call("hand_over", target=victim.name))["leader"] == victim.name
        others = [server for server in cluster.servers if server is not victim]

        async def is_replaced() -> bool:
            return await _leader_among(others) not in (None, victim.name)

        async def has_blocked() -> bool:
            return bool((await victim.call("histograms"))["fsync"]["counts"][-1])

        async with writing(cluster):
            await eventually(is_replaced)
            # On a busy machine the election can have had another cause.
            await eventually(has_blocked, "an fsync took longer than the last bucket")
            await more(cluster, 100)
        await cluster.require_nothing_lost()
        fsyncs = (await victim.call("histograms"))["fsync"]
    assert fsyncs["sum_s"] >= 3.0


async def _leader_among(servers: list[ServerProcess]) -> str | None:
    """Return the leader that all these servers follow; None if they disagree."""
    leaders = {(await server.call("status"))["leader"] for server in servers}
    return leaders.pop() if len(leaders) == 1 else None


@needs_strace
async def test_a_single_server_with_a_failing_disk_acknowledges_only_synced_writes(
    tmp_path: Path,
) -> None:
    async with ProcessCluster(tmp_path, 1) as cluster:
        (server,) = cluster.servers
        await server.kill()
        trace = (*STRACE, "-P", str(server.state_dir / "raft.wal"))
        await server.start(*trace, "-e", "inject=fdatasync:error=EIO:when=20+")
        async with writing(cluster):
            code, text = await server.wait()
        assert (code, "Input/output error" in text) == (70, True)
        await server.start()
        await cluster.require_nothing_lost()


@needs_strace
async def test_a_slow_disk_loses_no_acknowledged_write(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path, 3) as cluster:
        victim = cluster.servers[0]
        await victim.kill()
        inject = "inject=fdatasync:delay_enter=30000"
        await victim.start(*STRACE, "-e", inject)
        async with writing(cluster):
            await more(cluster, 200)
        await cluster.require_nothing_lost()


async def test_corruption_inside_the_wal_fails_the_start_and_names_file_and_offset(
    tmp_path: Path,
) -> None:
    async with ProcessCluster(tmp_path, 1) as cluster:
        (server,) = cluster.servers
        for _ in range(30):
            assert await cluster.write(server) == "applied"
        await server.kill()
        wal = server.state_dir / "raft.wal"
        data = bytearray(wal.read_bytes())
        data[len(data) // 2] ^= 1
        wal.write_bytes(data)
        await server.start()
        code, text = await server.wait()
    assert code == 70
    assert f"fatal: {wal}: corrupt at offset " in text


class Touch:
    """An exploit payload: unpickling this object creates a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[object, ...]:
        return (Path.touch, (self._path,))


async def test_a_malicious_pickle_sent_to_the_raft_port_executes_no_code(
    busy: ProcessCluster, tmp_path: Path
) -> None:
    trap = tmp_path / "pwned"
    exploit = pickle.dumps(Touch(trap))
    pickle.loads(exploit)
    assert trap.exists()  # The control: the exploit works.
    trap.unlink()
    for member in busy.members:
        host, port = member.address.rsplit(":", 1)
        for payload in (exploit, zlib.compress(exploit)):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(struct.pack("<I", len(payload)) + payload)
            with contextlib.suppress(ConnectionError):
                assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == b""
            writer.close()
    assert not trap.exists()
    assert await busy.write(await busy.leader()) == "applied"
