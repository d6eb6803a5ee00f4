"""The state directory: how its two files must fit together, at a start and for check-state."""

from dataclasses import dataclass
from pathlib import Path

from wgmap_cluster.log.interface import LogError, Member
from wgmap_cluster.log.raft.disk import CorruptError, Disk
from wgmap_cluster.log.raft.membership import Membership, pack_members
from wgmap_cluster.log.raft.snapshot import SnapshotMeta, SnapshotStore, read_meta
from wgmap_cluster.log.raft.wal import LogImage, WriteAheadLog

WAL_NAME, SNAPSHOT_NAME = "raft.wal", "raft.snapshot"


def load(
    wal: WriteAheadLog, snapshots: SnapshotStore, name: str, members: tuple[Member, ...]
) -> Membership:
    """Bring log and snapshot together (P3: keep the log behind a newer snapshot)."""
    meta = snapshots.meta
    if meta is None:
        if wal.first != 1:
            msg = f"{wal.path}: begins at {wal.first} and there is no {snapshots.path}"
            raise LogError(msg)
        if wal.last == 1:
            wal.append((pack_members(members), 2, 0))
            wal.sync()
        membership = Membership(name, members, 1)
    else:
        if wal.fresh:
            msg = f"{wal.path} is missing, but {snapshots.path} exists: term and vote lost"
            raise LogError(msg)
        join(wal, meta)
        membership = Membership(name, meta.members, meta.index)
    membership.refresh(wal.entries)
    return membership


def join(wal: WriteAheadLog, meta: SnapshotMeta) -> None:
    """Keep the log where it holds the snapshot's last entry, else start an empty one there."""
    if wal.first > meta.index:
        msg = f"{wal.path}: begins at {wal.first}, after the snapshot's {meta.index}"
        raise LogError(msg)
    if wal.term_at(meta.index) != meta.term:
        wal.reset(meta.index, meta.term)


@dataclass(frozen=True, slots=True)
class StateReport:
    """The state of the log on disk; zeros where there is none.

    ``problems`` are what keeps a server from starting; ``torn_bytes`` are of an unfinished write,
    never acknowledged, that the next start cuts.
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
    members: tuple[str, ...] = ()  # as of the snapshot
    problems: tuple[str, ...] = ()


def check_state(state_dir: Path, disk: Disk | None = None) -> StateReport:
    """Read and check everything in ``state_dir``; raises LogError only if it cannot be read."""
    disk = disk or Disk()
    wal_path, snapshot_path = state_dir / WAL_NAME, state_dir / SNAPSHOT_NAME
    problems = list[str]()
    meta, image, wal_data = None, LogImage(wal_path), disk.read(wal_path)
    try:
        meta = read_meta(disk, snapshot_path)
    except CorruptError as error:
        problems.append(str(error))
    try:
        image = image if wal_data is None else LogImage(wal_path, wal_data)
    except CorruptError as error:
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
        snapshot_bytes=_size(disk, snapshot_path),
        members=() if meta is None else tuple(m.name for m in meta.members),
        problems=tuple(problems),
    )


def _size(disk: Disk, path: Path) -> int:
    file = disk.open(path)
    if file is None:
        return 0
    with file:
        return file.seek(0, 2)
