"""Consistency of the write-ahead log and the snapshot in the state directory.

``found`` creates the log of a new cluster, and ``load`` recovers the two files at startup.
``check_state`` inspects them without writing, for ``wgmap-server check-state``, and ``replay``
reads the state from them, for ``wgmap restore``.
"""

import os
from dataclasses import dataclass, replace
from pathlib import Path

from wgmap_cluster.log.applying import apply_command
from wgmap_cluster.log.interface import CannotApplyError, LogError, Outcome, Proposal, StateMachine
from wgmap_cluster.log.raft.disk import CorruptError, Disk
from wgmap_cluster.log.raft.membership import (
    COMMAND_ENTRY,
    MEMBERS_ENTRY,
    NO_OP_ENTRY,
    Membership,
    pack_members,
)
from wgmap_cluster.log.raft.snapshot import SnapshotMeta, SnapshotStore, read_meta
from wgmap_cluster.log.raft.wal import OWN_DISK, Entry, LogImage, WriteAheadLog
from wgmap_cluster.log.voters import Member

WAL_NAME = "raft.wal"
SNAPSHOT_NAME = "raft.snapshot"
FIRST_CONFIGURATION = 2  # its index; entry 1 is the library's placeholder


def exists(state_dir: Path) -> bool:
    """Return whether a server has kept its log in this directory."""
    return any((state_dir / name).exists() for name in (WAL_NAME, SNAPSHOT_NAME))


def found(state_dir: Path, founder: Member, command: bytes) -> None:
    """Create the log of a new cluster, with its only voter and first command. Raises LogError."""
    wal = WriteAheadLog(Disk(), state_dir / WAL_NAME)
    try:
        members = (replace(founder, store=wal.disk_ids[OWN_DISK]),)
        wal.append((pack_members(members), FIRST_CONFIGURATION, 0))
        wal.append((COMMAND_ENTRY + command, FIRST_CONFIGURATION + 1, 0))
        wal.sync()
    finally:
        wal.close()


def load(
    wal: WriteAheadLog, snapshots: SnapshotStore, name: str, known: tuple[Member, ...]
) -> Membership:
    """Make the log consistent with the snapshot, and return the membership that they hold.

    Until an empty log has received a configuration, the other ``known`` servers count as the
    members. So this server has no vote, and cannot found a cluster with other empty ones. Raises
    LogError if one of the files is missing although the other depends on it.
    """
    meta = snapshots.meta
    disk_id = wal.disk_ids[OWN_DISK]
    if meta is None:
        if wal.first != 1:
            msg = f"{wal.path}: begins at {wal.first} and there is no {snapshots.path}"
            raise LogError(msg)
        if wal.is_new:  # The disk ID must be durable before another server sees it.
            wal.set_disk_ids({})
            wal.sync()
        others = tuple(member for member in known if member.name != name)
        membership = Membership(name, disk_id, others, 1)
    else:
        if wal.is_new:
            msg = f"{wal.path} is missing, but {snapshots.path} exists: term and vote lost"
            raise LogError(msg)
        align_with_snapshot(wal, meta)
        membership = Membership(name, disk_id, meta.members, meta.index)
    membership.refresh(wal.entries)
    return membership


def align_with_snapshot(wal: WriteAheadLog, meta: SnapshotMeta) -> None:
    """Keep the log if it contains the snapshot's last entry; otherwise restart it there.

    See the Raft paper, figure 13. Raises LogError if there is a gap between snapshot and log.
    """
    if wal.first > meta.index:
        msg = f"{wal.path}: begins at {wal.first}, after the snapshot's {meta.index}"
        raise LogError(msg)
    if wal.term_at(meta.index) != meta.term:
        wal.reset(meta.index, meta.term)


@dataclass(frozen=True, slots=True)
class StateReport:
    """A summary of the files in a state directory. The numbers of a missing file are 0.

    Each of the ``problems`` prevents the server from starting. ``torn_bytes`` is the size of an
    unfinished write, which was never acknowledged and which the next start discards.
    """

    empty: bool
    term: int = 0
    vote: str | None = None
    first_index: int = 0
    last_index: int = 0
    commit_index: int = 0
    wal_bytes: int = 0
    torn_bytes: int = 0
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    members: tuple[str, ...] = ()  # at the snapshot's index
    problems: tuple[str, ...] = ()


def check_state(state_dir: Path, disk: Disk | None = None) -> StateReport:
    """Verify both files and report their state. Raises LogError only if they cannot be read."""
    disk = disk or Disk()
    wal_path = state_dir / WAL_NAME
    snapshot_path = state_dir / SNAPSHOT_NAME
    wal_data = disk.read(wal_path)
    problems: list[str] = []
    meta = None
    try:
        meta = read_meta(disk, snapshot_path)
    except CorruptError as error:
        problems.append(str(error))
    try:
        image = LogImage(wal_path, wal_data)
    except LogError as error:
        image = LogImage(wal_path)
        problems.append(str(error))
    start = 1 if meta is None else meta.index
    if wal_data is None and meta is not None:
        problems.append(f"{wal_path}: missing, although a snapshot exists")
    elif image.entries and not problems and image.first > start:
        problems.append(f"{wal_path}: begins at {image.first}, the snapshot ends at {start}")
    return StateReport(
        empty=wal_data is None and meta is None and not problems,
        term=image.term,
        vote=image.vote,
        first_index=image.first if image.entries else 0,
        last_index=image.last if image.entries else 0,
        commit_index=image.commit,
        wal_bytes=len(wal_data or b""),
        torn_bytes=image.file_size - image.valid_size if image.entries else 0,
        snapshot_index=0 if meta is None else meta.index,
        snapshot_bytes=_file_size(disk, snapshot_path),
        members=() if meta is None else tuple(member.name for member in meta.members),
        problems=tuple(problems),
    )


def replay(state_dir: Path, machine: StateMachine) -> int:
    """Give an empty ``machine`` the snapshot and every stored command, without writing.

    Commands beyond the stored commit index are applied too, and their number is returned. Each of
    them may have been acknowledged: a follower learns of a commit after the client does, and the
    commit index reaches the disk later still. The others were requested, and were never answered
    with success.

    Raises LogError if the files are missing or damaged, and the errors of ``machine.load``.
    """
    disk = Disk()
    report = check_state(state_dir, disk)
    if report.problems:
        raise LogError("; ".join(report.problems))
    wal_path = state_dir / WAL_NAME
    wal = LogImage(wal_path, disk.read(wal_path))
    if not wal.entries:
        msg = f"{wal_path}: no such file"
        raise LogError(msg)
    entries = wal.entries
    snapshots = SnapshotStore(disk, state_dir / SNAPSHOT_NAME)
    if (meta := snapshots.meta) is not None:
        install = machine.load(snapshots.chunks())
        install()
        # As in align_with_snapshot, a log without the snapshot's last entry is obsolete.
        is_aligned = any((index, term) == (meta.index, meta.term) for _, index, term in entries)
        entries = entries[meta.index - wal.first + 1 :] if is_aligned else []
    for entry in entries:
        apply_entry(machine, entry)
    return sum(command[:1] == COMMAND_ENTRY and index > wal.commit for command, index, _ in entries)


def apply_entry(machine: StateMachine, entry: Entry) -> Proposal:
    """Apply an entry of any kind. Raises CannotApplyError, also for an unknown kind."""
    command, index, _ = entry
    kind = command[:1]
    if kind == COMMAND_ENTRY:
        return apply_command(machine, index, command[1:])
    if kind not in (NO_OP_ENTRY, MEMBERS_ENTRY):
        raise CannotApplyError(index, f"its kind 0x{kind.hex()} is unknown")
    return Proposal(Outcome.APPLIED, index)


def _file_size(disk: Disk, path: Path) -> int:
    file = disk.open(path)
    if file is None:
        return 0
    with file:
        return file.seek(0, os.SEEK_END)
