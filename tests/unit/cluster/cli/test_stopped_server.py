"""`wgmap restore` reads the state directory of a stopped server."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders.admin_cluster import Cluster, serving, wgmap
from support.builders.state_machine import ORIGIN, bootstrap, enrol, entry_for, prefix
from wgmap_cluster.cli import stopped_server
from wgmap_cluster.log.raft import snapshot
from wgmap_cluster.log.raft.directory import SNAPSHOT_NAME, WAL_NAME
from wgmap_cluster.log.raft.disk import Disk
from wgmap_cluster.log.raft.membership import COMMAND_ENTRY
from wgmap_cluster.log.raft.wal import WriteAheadLog
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.state.commands import Command, RestoreBegin, Revoke, encode
from wgmap_cluster.state.machine import Machine

TERM = 1
FIRST_INDEX = 2  # A new log has a placeholder at index 1.


@pytest.fixture
async def empty(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        yield cluster


def entries_of(*commands: Command) -> list[bytes]:
    """Return the log entries that bootstrap a cluster and then apply these commands."""
    machine = Machine()
    entries = []
    for index, command in enumerate((bootstrap(), *commands), FIRST_INDEX):
        entry, _ = entry_for(machine, encode(command))
        machine.apply(index, entry)
        entries.append(entry)
    return entries


def history() -> list[bytes]:
    return entries_of(
        enrol("a1", 1, "10.66.1.0/24"), enrol("a2", 2, "10.66.2.0/24"), Revoke("a2", ORIGIN)
    )


def write_log(directory: Path, commands: list[bytes], uncommitted: int = 0) -> WriteAheadLog:
    directory.mkdir()
    wal = WriteAheadLog(Disk(), directory / WAL_NAME)
    for index, command in enumerate(commands, FIRST_INDEX):
        wal.append((COMMAND_ENTRY + command, index, TERM))
    wal.set_term(TERM, None)
    wal.commit = wal.last - uncommitted
    wal.sync()
    wal.close()
    return wal


def write_snapshot(directory: Path, commands: list[bytes], term: int = TERM) -> int:
    """Write the snapshot after these commands, and return its index."""
    machine = Machine()
    for index, command in enumerate(commands, FIRST_INDEX):
        machine.apply(index, command)
    file = Disk().create(directory / SNAPSHOT_NAME)
    snapshot.write(file, snapshot.SnapshotMeta(machine.index, term, ()), machine.snapshot())
    file.close()
    return machine.index


def files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def revoked(cluster: Cluster) -> dict[str, bool]:
    return {peer.name: peer.revoked for peer in cluster.machine.state.peers.values()}


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_a_revocation_that_is_stored_but_not_known_to_be_committed_is_restored(
    empty: Cluster, tmp_path: Path, *, has_snapshot: bool
) -> None:
    old = tmp_path / "old"
    wal = write_log(old, history(), uncommitted=1)
    if has_snapshot:
        wal.compact(write_snapshot(old, history()[:2]))
        wal.close()
    with wal.path.open("ab") as file:
        file.write(b"a torn write, which a server would cut off")
    before = files(old)
    ended = await wgmap(empty, "restore", str(old))
    assert ended.code == 0, ended.err
    assert "not known to be committed: 1;" in ended.err
    assert revoked(empty) == {"a1": False, "a2": True}
    assert files(old) == before


async def test_a_log_that_a_snapshot_has_superseded_is_ignored(
    empty: Cluster, tmp_path: Path
) -> None:
    """The server stopped between installing the leader's snapshot and discarding its own log."""
    old = tmp_path / "old"
    write_log(old, history(), uncommitted=2)
    write_snapshot(old, history()[:3], term=TERM + 1)
    assert (await wgmap(empty, "restore", str(old))).code == 0
    assert revoked(empty) == {"a1": False, "a2": False}


def test_the_same_directory_gives_the_same_backup(tmp_path: Path) -> None:
    """An interrupted restore is recognised by the digest of these bytes."""
    write_log(tmp_path / "old", history())
    assert stopped_server.read(tmp_path / "old") == stopped_server.read(tmp_path / "old")


async def check_refused(cluster: Cluster, directory: Path, code: int, text: str) -> None:
    before = (cluster.machine.copies(), files(directory))
    ended = await wgmap(cluster, "restore", str(directory))
    assert (ended.code, ended.out) == (code, ""), ended
    assert text in ended.err
    assert (cluster.machine.copies(), files(directory)) == before


async def test_the_directory_of_a_running_server_is_refused(empty: Cluster, tmp_path: Path) -> None:
    old = tmp_path / "old"
    write_log(old, history())
    with state_dir.locked(old):
        await check_refused(empty, old, 1, "stop it first")
    assert (await wgmap(empty, "restore", str(old))).code == 0


async def test_incomplete_or_corrupt_state_directories_are_rejected(
    empty: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "other").mkdir()
    await check_refused(empty, tmp_path / "other", 2, "raft.wal: no such file; give a backup")

    write_log(tmp_path / "unused", [])
    await check_refused(empty, tmp_path / "unused", 2, "never belonged to a cluster")

    begun = entries_of(RestoreBegin(b"d" * 32, prefix("fd77:676d:6170::/64"), ORIGIN))
    write_log(tmp_path / "partial", begun)
    await check_refused(empty, tmp_path / "partial", 2, "interrupted restore")

    old = tmp_path / "old"
    wal = write_log(old, history())
    wal.compact(write_snapshot(old, history()[:2]))
    wal.close()
    (old / SNAPSHOT_NAME).write_bytes((old / SNAPSHOT_NAME).read_bytes()[:-1])
    await check_refused(empty, old, 2, "raft.snapshot: corrupt")
    (old / SNAPSHOT_NAME).unlink()
    await check_refused(empty, old, 2, "raft.wal: begins at 3")
