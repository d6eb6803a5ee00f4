"""The write-ahead log: Raft's persistent state (term, vote and entries) in an append-only file.

It replaces PySyncObj's journal, which has no checksums and no fsync, and is compacted in place, so
that a kill during compaction loses the log.

    file:   "wgmapwal" | version u32 | nonce u64, then batches
    batch:  "WGB1" | length u32 | own offset u64 | CRC of payload u32 | CRC of header u32 | payload
    record: kind u8 | length u32 | body

A payload is a sequence of records, and all numbers are little-endian. The file's random nonce seeds
the header CRC, so that the bytes of a command cannot pass for a batch header.

Each tick writes at most one batch and syncs it before the next is written. A broken batch at the
end of the file is therefore a torn write that was never acknowledged, and is discarded. A broken
batch followed by another was acknowledged, so the server refuses to start. Later damage that
reaches the end of the file cannot be told from a torn write, however many batches it covers.
"""

import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TypeAlias

import msgpack

from wgmap.daemon.log import Logger
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.log.raft.disk import CorruptError, Disk, OutFile, sibling

_LOG = Logger("raft")

Entry: TypeAlias = tuple[bytes, int, int]  # (command, index, term), as in the library

_MAGIC = b"wgmapwal"
_VERSION = 2
_BATCH_MAGIC = b"WGB1"
_FILE_HEADER = struct.Struct("<8sIQ")
_BATCH_HEADER = struct.Struct("<4sIQII")
_RECORD_HEADER = struct.Struct("<BI")
_INDEX_AND_TERM = struct.Struct("<QQ")
_ENTRY_HEADER = struct.Struct("<BIQQ")  # _RECORD_HEADER and _INDEX_AND_TERM in one call
_CRC_BYTES = 4
_CRC_SEED_MASK = 0xFFFFFFFF  # The low 32 bits of the nonce seed the header CRC.
_REWRITE_BATCH_ENTRIES = 1000

# The kinds of records, and their bodies.
_BASE = 1  # index and term of the log's first entry
_ENTRY = 2  # index, term and command
_TRUNCATE = 3  # the first index to remove
_TERM = 4  # msgpack [term, vote]
_COMMIT = 5  # the commit index
_DISK_IDS = 6  # msgpack {server name: disk ID}

DISK_ID_BYTES = 8
OWN_DISK = ""  # this server's key in LogImage.disk_ids
PLACEHOLDER = b"\x01"  # a no-op in place of the first entry's command, which is not applied again


def _record(kind: int, body: bytes) -> bytes:
    return _RECORD_HEADER.pack(kind, len(body)) + body


def _entry_header(entry: Entry) -> bytes:
    """Return an entry's record without the command, which the caller appends without a copy."""
    command, index, term = entry
    return _ENTRY_HEADER.pack(_ENTRY, _INDEX_AND_TERM.size + len(command), index, term)


def _header_crc(header: bytes, nonce: int) -> int:
    """Return the CRC of a batch header's fields before that CRC."""
    return zlib.crc32(header[:-_CRC_BYTES], nonce & _CRC_SEED_MASK)


def _pack_batch(offset: int, nonce: int, payload: bytes) -> bytes:
    fields = (_BATCH_MAGIC, len(payload), offset, zlib.crc32(payload))
    crc = _header_crc(_BATCH_HEADER.pack(*fields, 0), nonce)
    return _BATCH_HEADER.pack(*fields, crc) + payload


def _read_batch_header(data: bytes, offset: int, nonce: int) -> tuple[int, int] | None:
    """Return the length and CRC of the payload, or None if no valid header is at ``offset``."""
    header = data[offset : offset + _BATCH_HEADER.size]
    if len(header) < _BATCH_HEADER.size:
        return None
    magic, length, own_offset, payload_crc, header_crc = _BATCH_HEADER.unpack(header)
    if magic != _BATCH_MAGIC or own_offset != offset or header_crc != _header_crc(header, nonce):
        return None
    return length, payload_crc


def _read_batch(data: bytes, offset: int, nonce: int) -> bytes | None:
    """Return the payload of the batch at ``offset``, or None if it is incomplete or corrupt."""
    header = _read_batch_header(data, offset, nonce)
    if header is None:
        return None
    length, crc = header
    start = offset + _BATCH_HEADER.size
    payload = data[start : start + length]
    return payload if len(payload) == length and zlib.crc32(payload) == crc else None


def _has_later_batch(data: bytes, offset: int, nonce: int) -> bool:
    position = data.find(_BATCH_MAGIC, offset + 1)
    while position >= 0:
        if _read_batch_header(data, position, nonce) is not None:
            return True
        position = data.find(_BATCH_MAGIC, position + 1)
    return False


class LogImage:
    """The content of a write-ahead log in memory, obtained by replaying the file's records."""

    def __init__(self, path: Path, data: bytes | None = None) -> None:
        """Parse ``data``, the whole file at ``path``. Raises LogError.

        A torn write at the end is no error; it leaves ``valid_size`` below ``file_size``.
        """
        self.path = path
        self.nonce = 0
        self.entries: list[Entry] = []
        self.term = 0
        self.vote: str | None = None
        self.commit = 0  # The commit index is written with the next batch, so it may lag on disk.
        self.disk_ids: dict[str, bytes] = {}  # by server name; see OtherServers.admit
        self.valid_size = 0  # bytes up to the end of the last complete batch
        self.file_size = 0
        if data is not None:
            self._parse(data)

    @property
    def first(self) -> int:
        """The index of the first entry, whose command is a placeholder."""
        return self.entries[0][1]

    @property
    def first_term(self) -> int:
        """The term of the first entry."""
        return self.entries[0][2]

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self.entries[-1][1]

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self.entries[-1][2]

    def _parse(self, data: bytes) -> None:
        self.file_size = len(data)
        if len(data) < _FILE_HEADER.size:
            raise CorruptError(self.path, 0, "the file header is cut short")
        magic, version, self.nonce = _FILE_HEADER.unpack_from(data)
        if magic != _MAGIC:
            raise CorruptError(self.path, 0, "not a write-ahead log")
        if version != _VERSION:
            problem = f"{self.path} has format {version}, and this release reads {_VERSION}"
            raise LogError(f"{problem}: use the release that wrote it")
        offset = _FILE_HEADER.size
        while offset < len(data):
            payload = _read_batch(data, offset, self.nonce)
            if payload is None:
                if _has_later_batch(data, offset, self.nonce):
                    raise CorruptError(self.path, offset, "a broken batch, followed by another one")
                break
            self._replay_batch(payload, offset + _BATCH_HEADER.size)
            offset += _BATCH_HEADER.size + len(payload)
        self.valid_size = offset
        if not self.entries:
            raise CorruptError(self.path, offset, "the log has no first entry")
        self.commit = max(min(self.commit, self.last), self.first)

    def _replay_batch(self, payload: bytes, offset: int) -> None:
        position = 0
        while position < len(payload):
            kind, length = _RECORD_HEADER.unpack_from(payload, position)
            start = position + _RECORD_HEADER.size
            self._replay_record(kind, payload[start : start + length], offset + position)
            position = start + length

    def _replay_record(self, kind: int, body: bytes, offset: int) -> None:
        if kind == _BASE:
            index, term = _INDEX_AND_TERM.unpack(body)
            self.entries = [(PLACEHOLDER, index, term)]
        elif kind == _ENTRY:
            index, term = _INDEX_AND_TERM.unpack_from(body)
            if not self.entries or index != self.last + 1:
                raise CorruptError(self.path, offset, f"entry {index} is out of sequence")
            self.entries.append((body[_INDEX_AND_TERM.size :], index, term))
        elif kind == _TRUNCATE:
            index = int.from_bytes(body, "little")
            if not self.entries or index <= self.first:
                raise CorruptError(self.path, offset, f"truncation at {index} leaves no entry")
            del self.entries[index - self.first :]
        elif kind == _TERM:
            self.term, self.vote = msgpack.unpackb(body)
        elif kind == _COMMIT:
            self.commit = int.from_bytes(body, "little")
        elif kind == _DISK_IDS:
            self.disk_ids = msgpack.unpackb(body)
        else:
            raise CorruptError(self.path, offset, f"unknown record {kind}")


class WriteAheadLog(LogImage):
    """The log of a running server, in memory and on disk.

    Changes are visible in memory at once, and durable after ``sync``. The first sync of a new log
    creates the file. Every method that uses the disk raises LogError if the disk fails.
    """

    def __init__(self, disk: Disk, path: Path) -> None:
        data = disk.read(path)
        super().__init__(path, data)
        self._disk = disk
        self.is_new = data is None  # There was no file at the start.
        self._buffer: list[bytes] = []  # the records for the next batch
        self._file: OutFile | None = None
        self._commit_written = 0
        self.size = self.valid_size  # of the file, in bytes
        if data is None:
            self.commit = 1
            self.entries = [(PLACEHOLDER, 1, 0)]
            self.disk_ids = {OWN_DISK: os.urandom(DISK_ID_BYTES)}
            self.synced = 0  # the index of the last durable entry
        else:
            self.synced = self.last
            self._reopen()

    def _reopen(self) -> None:
        if self.valid_size < self.file_size:
            _LOG.warning(
                "discarded an unfinished write",
                path=self.path,
                detail=f"{self.file_size - self.valid_size} bytes at offset {self.valid_size}",
            )
            self._disk.truncate(self.path, self.valid_size)
        self._file = self._disk.append(self.path)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or None if it is not in the log."""
        if not self.first <= index <= self.last:
            return None
        return self.entries[index - self.first][2]

    def slice(self, start: int, stop: int) -> list[Entry]:
        """Return the entries with start <= index < stop. ``start`` must not be below ``first``."""
        first = self.first
        return self.entries[start - first : stop - first]

    # Changes that become durable with the next sync.
    def append(self, *entries: Entry) -> None:
        """Append entries, whose indexes must continue the log without a gap."""
        stored = self.entries
        buffer = self._buffer
        next_index = self.last + 1
        for entry in entries:
            command, index, _ = entry
            if index != next_index:
                raise AssertionError(f"entry {index} after {next_index - 1}")
            stored.append(entry)
            buffer += (_entry_header(entry), command)
            next_index += 1

    def truncate(self, index: int) -> None:
        """Remove the entries from ``index`` on. They must not be committed."""
        if index <= self.commit:
            raise AssertionError(f"truncation at {index}, committed {self.commit}")
        del self.entries[index - self.first :]
        self.synced = min(self.synced, index - 1)
        self._buffer.append(_record(_TRUNCATE, index.to_bytes(8, "little")))

    def set_term(self, term: int, vote: str | None) -> None:
        """Store the current term, and the candidate that got this server's vote in it."""
        self.term = term
        self.vote = vote
        self._buffer.append(_record(_TERM, msgpack.packb([term, vote])))

    def set_disk_ids(self, disk_ids: dict[str, bytes]) -> None:
        """Replace the other servers' disk IDs. This server's own ID is kept."""
        self.disk_ids = {**disk_ids, OWN_DISK: self.disk_ids[OWN_DISK]}
        self._buffer.append(_record(_DISK_IDS, msgpack.packb(self.disk_ids)))

    def flush_commit(self) -> None:
        """Make the next sync write the commit index, even if nothing else has changed.

        Safety does not depend on this. It lets a restarted server apply entries without a leader.
        """
        if self._commit_written != self.commit:
            self._buffer.append(b"")  # A sync skips only a buffer without items.

    def sync(self) -> bool:
        """Make all changes durable, with one write and one fdatasync. Return False if none."""
        if not self._buffer:
            return False
        if self.is_new and self._file is None:
            self._rewrite(self.entries)
            return True
        if self._commit_written != self.commit:
            self._buffer.append(self._commit_record())
        data = self._next_batch(self._buffer)
        file = self._open_file()
        file.write(data)
        file.sync()
        self._buffer.clear()
        self._commit_written = self.commit
        self.size += len(data)
        self.synced = self.last
        return True

    # Compaction, which is durable when the method returns.
    def compact(self, index: int) -> None:
        """Discard the entries before ``index``, which becomes the first entry."""
        (_, _, term), *later = self.slice(index, self.last + 1)
        self._rewrite([(PLACEHOLDER, index, term), *later])

    def reset(self, index: int, term: int) -> None:
        """Discard all entries and continue after a snapshot's last entry. Term and vote stay."""
        self.commit = index
        self._rewrite([(PLACEHOLDER, index, term)])

    def _rewrite(self, entries: list[Entry]) -> None:
        """Replace the file atomically: write a new file, sync it, and rename it durably."""
        self.close()
        self._buffer.clear()
        self.nonce = int.from_bytes(os.urandom(8), "little")
        self.entries = entries
        temporary = sibling(self.path, ".new")
        file = self._disk.create(temporary)
        self.size = 0
        for block in self._file_blocks():
            file.write(block)
            self.size += len(block)
        file.sync()
        file.close()
        self._disk.replace(temporary, self.path)
        self._commit_written = self.commit
        self.synced = self.last
        self._file = self._disk.append(self.path)

    def _file_blocks(self) -> Iterator[bytes]:
        """Yield the bytes of a new write-ahead log file: its header, and then batch by batch.

        The caller must add each block's length to ``size``, which is the next batch's offset.
        """
        yield _FILE_HEADER.pack(_MAGIC, _VERSION, self.nonce)
        state = [
            _record(_BASE, _INDEX_AND_TERM.pack(self.first, self.first_term)),
            _record(_TERM, msgpack.packb([self.term, self.vote])),
            _record(_DISK_IDS, msgpack.packb(self.disk_ids)),
        ]
        yield self._next_batch(state)
        for start in range(1, len(self.entries), _REWRITE_BATCH_ENTRIES):
            entries = self.entries[start : start + _REWRITE_BATCH_ENTRIES]
            parts = (part for entry in entries for part in (_entry_header(entry), entry[0]))
            yield self._next_batch(parts)
        yield self._next_batch([self._commit_record()])

    def _commit_record(self) -> bytes:
        return _record(_COMMIT, self.commit.to_bytes(8, "little"))

    def _next_batch(self, records: Iterable[bytes]) -> bytes:
        return _pack_batch(self.size, self.nonce, b"".join(records))

    def close(self) -> None:
        """Close the file without a sync."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _open_file(self) -> OutFile:
        if self._file is None:
            raise AssertionError("the write-ahead log is closed")
        return self._file
