"""The keys below a cluster's prefix, and the transactions that read and write them.

====================== ===========================================================================
``head``               the cluster's ID. Every entry rewrites it, so its version counts the entries
``log/GENERATION/ID``  an entry, which is a batch of commands. etcd's revisions give the order
``snapshot``           describes the newest snapshot. Its version is the current generation
``snapshots/NAME/N``   a chunk of a snapshot
``lost``               exists once a server has proof that etcd has lost entries
``probe``              is written for that proof, because a read alone may be stale
``note/FROM``          a server's note, which is also its heartbeat
``ask/TO/FROM``        a request between two servers, and ``reply/TO/FROM`` the reply
====================== ===========================================================================

A write that times out may still arrive, and its writer repeats it. The entry's key shows that it is
a duplicate, but only until a snapshot deletes that key. So the time between two snapshots is a
numbered *generation*, and a write is valid for a limited number of them.

An entry is named after the generation G that its writer knew, and is accepted only during G and
G + 1. The snapshot G + 3 was begun after that, so it contains the entry, and deletes it. A write
that is delayed or repeated is therefore applied at most once: either its key exists, or it is too
late.
"""

import secrets
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec
from aetcd import rpc
from msgspec import Struct

from wgmap_cluster.log.etcd.position import Position

HEAD = "head"
LOG = "log"
SNAPSHOT = "snapshot"
CHUNKS = "snapshots"
LOST = "lost"
PROBE = "probe"
NOTE = "note"
ASK = "ask"
REPLY = "reply"
WRITABLE_GENERATIONS = 2
KEPT_GENERATIONS = WRITABLE_GENERATIONS + 1
# A generation's entries are read in one range of keys for each so many bytes of the snapshot.
SNAPSHOT_BYTES_PER_RANGE = 8 * 1024 * 1024
_ID_PREFIXES = 0x10000  # the values of the first four hexadecimal digits of an entry's random ID


class HistoryError(Exception):
    """etcd does not hold the log that this server knows. The message says what differs."""


class Snapshot(Struct, frozen=True):
    """The metadata of the newest snapshot, in the key ``snapshot``. Defaults: the empty state."""

    position: Position = Position()
    name: str = ""
    pieces: int = 0
    size: int = 0  # in bytes


class Summary(NamedTuple):
    """The state of the log in etcd at one revision: cluster ID, entry count and snapshot."""

    revision: int
    cluster_id: bytes  # b"" if there is no cluster
    entries: int
    last_entry_revision: int
    snapshot: Snapshot
    generation: int
    loss: str  # the value of the key ``lost``, or ""


class Keys:
    """Builds the etcd requests for one cluster's key prefix, and parses responses. No I/O."""

    def __init__(self, prefix: str, cluster_id: bytes) -> None:
        self.prefix = prefix
        self.cluster_id = cluster_id

    def name_of(self, pair: rpc.KeyValue) -> str:
        """Return the key of an etcd key-value pair, without the cluster's prefix."""
        key: bytes = pair.key
        return key.decode(errors="replace").removeprefix(self.prefix)

    # Reading.

    def read_summary(self) -> rpc.TxnRequest:
        """Return the request whose response ``parse_summary`` parses."""
        return rpc.TxnRequest(success=[self._get(key) for key in (HEAD, SNAPSHOT, LOST)])

    def read_entries(self, after: Position, summary: Summary) -> Iterator[rpc.TxnRequest]:
        """Build the requests for the log entries between a position and a summary, unsorted.

        The log grows with the snapshot, and one call for all of a long log would time out. etcd's
        own paging does not help, because with a filter it reads the whole range for each page. So
        each request covers one range of the entries' random IDs.
        """
        ranges = summary.snapshot.size // SNAPSHOT_BYTES_PER_RANGE
        generations = range(max(0, oldest_generation(summary.generation)), summary.generation + 1)
        bounds = [
            f"{_generation_prefix(generation)}{number * _ID_PREFIXES // ranges:04x}"
            for generation in generations
            for number in range(ranges)
        ]
        options = {"revision": summary.revision, "min_mod_revision": after.revision + 1}
        for first, end in pairwise([f"{LOG}/", *bounds[1:], f"{LOG}0"]):  # "0" follows "/".
            yield rpc.TxnRequest(success=[self._get(first, range_end=self._key(end), **options)])

    def read_keys(self, keys: Iterable[str], revision: int) -> rpc.TxnRequest:
        """Build a request for up to 128 keys as of ``revision`` (0: now), in the given order."""
        return rpc.TxnRequest(success=[self._get(key, revision=revision) for key in keys])

    def watch(self, after_revision: int) -> rpc.WatchCreateRequest:
        """Build a watch request for all keys except snapshot chunks, which sort last."""
        return rpc.WatchCreateRequest(
            key=self._key(""),
            range_end=self._key(CHUNKS),
            start_revision=after_revision + 1,
            filters=[rpc.WatchCreateRequest.NODELETE],
        )

    # Writing. Except in ``found``, nothing is written unless the prefix holds this cluster.

    def found(self, key: str, commands: Sequence[bytes]) -> rpc.TxnRequest:
        """Build the transaction that writes the first entry, if there is no log or snapshot."""
        end = self._key(f"{LOG}0")
        conditions = [
            *(self._is_missing(name) for name in (HEAD, SNAPSHOT, LOST)),
            self._compare(f"{LOG}/", "CREATE", "EQUAL", create_revision=0, range_end=end),
        ]
        return rpc.TxnRequest(compare=conditions, success=self._entry(key, commands))

    def append(self, key: str, commands: Sequence[bytes], known: Position) -> rpc.TxnRequest:
        """Build an idempotent append, which fails if etcd has lost entries up to ``known``."""
        too_late = generation_of(key) + WRITABLE_GENERATIONS
        return self._write(
            self._entry(key, commands),
            self._is_missing(key),
            self._compare(SNAPSHOT, "VERSION", "LESS", version=too_late),
            self._compare(HEAD, "VERSION", "GREATER", version=known.entries - 1),
        )

    def put(self, key: str, value: bytes) -> rpc.TxnRequest:
        """Build a write of one etcd key outside the log, such as a heartbeat or a request."""
        return self._write([self._put(key, value)])

    def put_chunks(self, chunks: Iterable[tuple[str, bytes]], generation: int) -> rpc.TxnRequest:
        """Build a write of snapshot chunks, which fails once ``generation`` has ended."""
        operations = [self._put(key, chunk) for key, chunk in chunks]
        return self._write(operations, self._is_generation(generation))

    def commit_snapshot(self, snapshot: Snapshot, generation: int) -> rpc.TxnRequest:
        """Build the transaction that ends ``generation`` with a snapshot, and compacts the log."""
        oldest_kept = max(0, oldest_generation(generation + 1))
        operations = [
            self._put(SNAPSHOT, msgspec.msgpack.encode(snapshot)),
            self._delete(f"{CHUNKS}/", f"{CHUNKS}/{snapshot.name}/"),
            self._delete(f"{CHUNKS}/{snapshot.name}0", f"{CHUNKS}0"),
            self._delete(f"{LOG}/", _generation_prefix(oldest_kept)),
        ]
        return self._write(operations, self._is_generation(generation))

    def _write(self, operations: list[rpc.RequestOp], *conditions: rpc.Compare) -> rpc.TxnRequest:
        is_own_cluster = self._compare(HEAD, "VALUE", "EQUAL", value=self.cluster_id)
        compare = [is_own_cluster, self._is_missing(LOST), *conditions]
        return rpc.TxnRequest(compare=compare, success=operations)

    def _entry(self, key: str, commands: Sequence[bytes]) -> list[rpc.RequestOp]:
        # Watchers get the events in this order, and check the count before they apply the entry.
        return [self._put(HEAD, self.cluster_id), self._put(key, msgspec.msgpack.encode(commands))]

    def _key(self, key: str) -> bytes:
        return (self.prefix + key).encode()

    def _get(self, key: str, **options: object) -> rpc.RequestOp:
        return rpc.RequestOp(request_range=rpc.RangeRequest(key=self._key(key), **options))

    def _put(self, key: str, value: bytes) -> rpc.RequestOp:
        return rpc.RequestOp(request_put=rpc.PutRequest(key=self._key(key), value=value))

    def _delete(self, first: str, end: str) -> rpc.RequestOp:
        request = rpc.DeleteRangeRequest(key=self._key(first), range_end=self._key(end))
        return rpc.RequestOp(request_delete_range=request)

    def _compare(self, key: str, target: str, result: str, **operand: object) -> rpc.Compare:
        return rpc.Compare(key=self._key(key), target=target, result=result, **operand)

    def _is_missing(self, key: str) -> rpc.Compare:
        return self._compare(key, "CREATE", "EQUAL", create_revision=0)

    def _is_generation(self, generation: int) -> rpc.Compare:
        return self._compare(SNAPSHOT, "VERSION", "EQUAL", version=generation)


def new_entry_key(generation: int) -> str:
    """Return a new, random etcd key for a log entry of this snapshot generation."""
    return _generation_prefix(generation) + secrets.token_hex(12)


def generation_of(entry_key: str) -> int:
    """Return the snapshot generation in the etcd key of a log entry."""
    return int(entry_key.split("/")[1], 16)


def oldest_generation(current: int) -> int:
    """Return the oldest snapshot generation whose log entries still exist during ``current``."""
    return current + 1 - KEPT_GENERATIONS


def _generation_prefix(generation: int) -> str:
    return f"{LOG}/{generation:08x}/"


def chunk_key(snapshot_name: str, number: int) -> str:
    """Return the etcd key of a snapshot chunk; the first has the number 0."""
    return f"{CHUNKS}/{snapshot_name}/{number:08x}"


def pairs_of(response: rpc.TxnResponse) -> list[rpc.KeyValue]:
    """Return all key-value pairs that an etcd transaction has read."""
    return [pair for result in response.responses for pair in result.response_range.kvs]


def parse_summary(response: rpc.TxnResponse) -> Summary:
    """Return the log's cluster ID, length and newest snapshot, as ``Keys.read_summary`` read them.

    Raises HistoryError if etcd does not have the log that this server knows.
    """
    head, snapshot, lost = (
        next(iter(result.response_range.kvs), rpc.KeyValue()) for result in response.responses
    )
    return Summary(
        revision=response.header.revision,
        cluster_id=head.value,
        entries=head.version,
        last_entry_revision=head.mod_revision,
        snapshot=parse_snapshot(snapshot) if snapshot.version else Snapshot(),
        generation=snapshot.version,
        loss=lost.value.decode(errors="replace"),
    )


def parse_snapshot(pair: rpc.KeyValue) -> Snapshot:
    """Parse the key ``snapshot``. Raises HistoryError."""
    try:
        return msgspec.msgpack.decode(pair.value, type=Snapshot)
    except msgspec.DecodeError as error:
        raise HistoryError(f"wgmap has not written the value of {pair.key!r}") from error


def parse_entry(pair: rpc.KeyValue) -> list[bytes]:
    """Return the commands of an entry. Raises ValueError."""
    return msgspec.msgpack.decode(pair.value, type=list[bytes])
