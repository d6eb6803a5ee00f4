"""The snapshot file: its format, and writing, sending and receiving it (Raft paper, 7).

A thread writes the file, and a rename puts it in place. A file from the disk or from the leader is
verified completely before it is used; a thread loads the leader's. A corrupt file is an error,
which PySyncObj ignores.

    file:  "wgmapsn1", then frames
    frame: length u32 | CRC-32 of the data of all frames so far u32 | data

The first frame holds msgpack [version, index, term, members]. Each further frame holds one chunk of
the state machine, and an empty frame ends the file. Numbers are little-endian.
"""

import struct
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeAlias

import msgspec

from wgmap_cluster.log.interface import LogError, StateMachine, TemporaryError
from wgmap_cluster.log.raft.disk import CorruptError, Disk, OutFile, sibling
from wgmap_cluster.log.voters import Member

_MAGIC = b"wgmapsn1"
_FRAME_HEADER = struct.Struct("<II")
_VERSION = 1
MAX_CHUNK_BYTES = 1024 * 1024
_YIELD_S = 0.0002  # The writer thread sleeps this long after each chunk.
Background: TypeAlias = Callable[[Callable[[], None]], Future[None]]  # It starts a job.


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """Index and term of the last entry that a snapshot covers, and the members at that entry."""

    index: int
    term: int
    members: tuple[Member, ...]

    def pack(self) -> bytes:
        """Encode the data of the file's first frame."""
        return msgspec.msgpack.encode((_VERSION, self.index, self.term, self.members))

    @classmethod
    def unpack(cls, data: bytes) -> "SnapshotMeta":
        """Decode the data of the file's first frame. Raises ValueError."""
        fields = msgspec.msgpack.decode(data, type=tuple[int, int, int, tuple[Member, ...]])
        version, index, term, members = fields
        if version != _VERSION:
            msg = f"version {version} is not known"
            raise ValueError(msg)
        return cls(index, term, members)


def _write_frame(file: OutFile, data: bytes, crc: int) -> int:
    """Write a frame and return the running CRC, which also detects reordered frames."""
    crc = zlib.crc32(data, crc)
    file.write(_FRAME_HEADER.pack(len(data), crc) + data)
    return crc


def write(file: OutFile, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
    """Write and sync a snapshot file. Raises LogError."""
    file.write(_MAGIC)
    crc = _write_frame(file, meta.pack(), 0)
    for chunk in chunks:
        if not 0 < len(chunk) <= MAX_CHUNK_BYTES:
            msg = f"a snapshot chunk has {len(chunk)} bytes; it must have 1 to {MAX_CHUNK_BYTES}"
            raise LogError(msg)
        crc = _write_frame(file, chunk, crc)
        if threading.current_thread() is not threading.main_thread():
            time.sleep(_YIELD_S)  # Release the GIL, so that the event loop is not starved.
    _write_frame(file, b"", crc)
    file.sync()


class SnapshotReader:
    """Reads and verifies a snapshot file frame by frame. Raises CorruptError."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self._path = path
        self._file = file
        self._offset = len(_MAGIC)
        self._crc = 0
        if file.read(len(_MAGIC)) != _MAGIC:
            raise CorruptError(path, 0, "not a snapshot of this version")
        try:
            self.meta = SnapshotMeta.unpack(self._read_frame())
        except ValueError as error:
            raise CorruptError(path, len(_MAGIC), "the header cannot be decoded") from error

    def _read_frame(self) -> bytes:
        header = self._file.read(_FRAME_HEADER.size)
        is_complete = len(header) == _FRAME_HEADER.size
        length, crc = _FRAME_HEADER.unpack(header) if is_complete else (0, None)
        data = self._file.read(length) if length <= MAX_CHUNK_BYTES else b""
        self._crc = zlib.crc32(data, self._crc)
        if len(data) != length or crc != self._crc:
            raise CorruptError(self._path, self._offset, "a broken or missing frame")
        self._offset += _FRAME_HEADER.size + length
        return data

    def chunks(self) -> Iterator[bytes]:
        """Yield the serialized state machine, chunk by chunk."""
        while chunk := self._read_frame():
            yield chunk
        if self._file.read(1):
            raise CorruptError(self._path, self._offset, "data after the last frame")


def read_meta(disk: Disk, path: Path) -> SnapshotMeta | None:
    """Verify a whole file and return its metadata; None if it is absent. Raises CorruptError."""
    file = disk.open(path)
    if file is None:
        return None
    with file:
        reader = SnapshotReader(path, file)
        for _ in reader.chunks():
            pass
        return reader.meta


def in_thread(work: Callable[[], None]) -> Future[None]:
    """Run ``work`` in a new daemon thread, which does not delay the exit of the process."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001  # SnapshotStore raises it.
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="snapshot", daemon=True).start()
    return future


@dataclass(frozen=True, slots=True)
class LoadedSnapshot:
    """A received snapshot, and the function that replaces the machine's state by it."""

    meta: SnapshotMeta
    replace_state: Callable[[], None]


@dataclass(slots=True)
class _Incoming:
    """A snapshot that is being received. Sizes are in bytes."""

    file: OutFile
    file_id: tuple[int, int]
    total: int
    offset: int = 0
    loading: Future[None] | None = None  # From its start, this job owns ``file``.
    loaded: LoadedSnapshot | None = None


class SnapshotStore:
    """The snapshot files of one server. Raises CorruptError if the current file is corrupt.

    There are at most three: the current file at ``path``, a file that is being written (".new"),
    and a file that is being received (".in").
    """

    def __init__(self, disk: Disk, path: Path, background: Background = in_thread) -> None:
        self.path = path
        self._disk = disk
        self._background = background
        self._saving: tuple[Future[None], SnapshotMeta] | None = None
        self._incoming: _Incoming | None = None
        self.meta = read_meta(disk, path)
        # The evidence that the current file is damaged, or "". The state in memory is still intact,
        # so RaftNode then takes a new snapshot.
        self.damage = ""

    @property
    def saving(self) -> bool:
        """Whether a snapshot is being written."""
        return self._saving is not None

    def chunks(self) -> Iterator[bytes]:
        """Yield the serialized state in the current snapshot, chunk by chunk. Raises LogError."""
        with self.open() as file:
            yield from SnapshotReader(self.path, file).chunks()

    # Writing.
    def save(self, meta: SnapshotMeta, chunks: Iterable[bytes]) -> None:
        """Start writing a snapshot in the background, unless another is being written."""
        if self._saving is not None:
            return
        path = sibling(self.path, ".new")

        def work() -> None:
            file = self._disk.create(path)
            try:
                write(file, meta, chunks)
            finally:
                file.close()

        self._saving = (self._background(work), meta)

    def poll(self) -> bool:
        """Make a finished snapshot the current one, and return True if so. Raises LogError.

        The rename happens here and not in the thread, so that it cannot overwrite a newer snapshot
        that the leader has sent in the meantime.
        """
        if self._saving is None:
            return False
        job, meta = self._saving
        if not job.done():
            return False
        self._saving = None
        error = job.exception(timeout=0)
        if isinstance(error, LogError):
            raise error
        if error is not None:
            msg = f"the snapshot failed: {error!r}"
            raise TemporaryError(msg) from error
        if self.meta is not None and meta.index <= self.meta.index:
            self._disk.remove(sibling(self.path, ".new"))
            return False
        self._disk.replace(sibling(self.path, ".new"), self.path)
        self.meta = meta
        self.damage = ""
        return True

    # Sending.
    def open(self) -> BinaryIO:
        """Open the current snapshot, which stays readable after it is replaced. Raises LogError."""
        file = self._disk.open(self.path)
        if file is None:
            raise CorruptError(self.path, 0, "the snapshot is gone")
        return file

    # Receiving.
    def receive(self, file_id: tuple[int, int], total: int, offset: int, data: bytes) -> int:
        """Store a chunk of the leader's snapshot, and return how many bytes of it are stored.

        ``file_id`` is (the leader's term, the snapshot's index). It includes the term because two
        leaders' files for one index can differ in their bytes, and must never be mixed. Offset 0 of
        another file starts over. Any other chunk that is not the next one is ignored.
        """
        incoming = self._incoming
        is_new = incoming is None or incoming.file_id != file_id or incoming.offset == 0
        if offset == 0 and is_new:
            self.drop_incoming()
            file = self._disk.create(sibling(self.path, ".in"))
            incoming = _Incoming(file, file_id, total)
            self._incoming = incoming
        if incoming is None or incoming.file_id != file_id:
            return 0
        if incoming.offset == offset and incoming.loading is None:
            incoming.file.write(data)
            incoming.offset += len(data)
        return incoming.offset

    def install(self, machine: StateMachine) -> LoadedSnapshot | None:
        """Verify and load the received file in the background; return None until that is done.

        The file then durably becomes the current snapshot. Raises LogError, and the errors of
        ``machine.load``.
        """
        incoming = self._incoming
        if incoming is None or incoming.offset != incoming.total:
            raise AssertionError("the snapshot is not complete")
        if incoming.loading is None:
            incoming.loading = self._background(partial(self._load, incoming, machine))
        if not incoming.loading.done():
            return None
        self.drop_incoming()
        incoming.loading.result()
        assert incoming.loaded is not None, "the job has succeeded"
        self._disk.replace(sibling(self.path, ".in"), self.path)
        self.meta = incoming.loaded.meta
        return incoming.loaded

    def _load(self, incoming: _Incoming, machine: StateMachine) -> None:
        path = sibling(self.path, ".in")
        try:
            incoming.file.sync()
        finally:
            incoming.file.close()
        file = self._disk.open(path)
        if file is None:
            raise CorruptError(path, 0, "the received snapshot is gone")
        with file:
            reader = SnapshotReader(path, file)
            incoming.loaded = LoadedSnapshot(reader.meta, machine.load(reader.chunks()))

    def drop_incoming(self) -> None:
        """Stop receiving the current transfer, if any, and close its file."""
        if self._incoming is not None:
            if self._incoming.loading is None:
                self._incoming.file.close()
            self._incoming = None
