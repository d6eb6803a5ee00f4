"""The protocol between the replica and its followers: the responders and the admin process.

The replica listens on a Unix socket. Messages travel in batches: a length (4 bytes, big-endian),
then a msgpack array. All processes run the same release, so the protocol has no versions.

Each direction is ordered. A lease or result that follows some frames is thus valid for the tables
with these frames applied. A reply carries the ``number`` of its request.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Generic, TypeAlias, TypeVar

import msgspec
from msgspec import Struct
from typing_extensions import TypedDict

from wgmap.daemon.metrics.histogram import Buckets
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PeerNumber, TenantId
from wgmap.net import unix_streams
from wgmap.protocol import inspection
from wgmap_cluster.log.interface import LogStatus, Proposal
from wgmap_cluster.log.voters import Member
from wgmap_cluster.state.commands import (
    Hold,
    Join,
    JoinServer,
    Reason,
    RecordReports,
    Register,
    Renew,
)
from wgmap_cluster.state.rows import Row, msgpack_array
from wgmap_cluster.stream.shards import Shard

SOCKET_NAME = "stream.sock"  # in the state directory
MAX_BUFFERED_BYTES = 256 * 1024  # the limit of the write buffer, and of the read buffer
FLUSH_BYTES = 16 * 1024  # A batch of this size takes the receiver less than a millisecond.
MAX_BATCH_BYTES = 64 * 1024 * 1024
MIN_RECONNECT_S = 0.02
MAX_RECONNECT_S = 0.5
MAX_CONTACTS = 500  # in one answer to an operator
Source: TypeAlias = tuple[str, int]  # address as text, UDP port


class Message(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class of the messages between the replica and the responder or the admin process."""


class Attach(Message, frozen=True, tag=1):
    """From the responder or admin process: its first message, with its log index and cluster ID.

    The index is 0 if its tables are empty.
    """

    index: int
    cluster: bytes
    is_admin: bool = False


class ServesShard(Message, frozen=True, tag=33):
    """From one of several responders, before ``Attach``: which tenants it serves.

    A server's only responder sends none. It serves all tenants, and its counters start at 0.
    """

    shard: Shard


class Frame(Message, frozen=True, tag=2):
    """From the replica: changed rows, which are current at the log index ``index``.

    ``begins`` starts a full copy of the state. The receiver keeps serving from its old tables until
    a frame with ``ends`` completes the copy.
    """

    index: int
    rows: tuple[Row, ...] = ()
    begins: bool = False
    ends: bool = False


class Lease(Message, frozen=True, tag=3):
    """From the replica: answers are authoritative until ``until`` (CLOCK_BOOTTIME seconds)."""

    until: float
    unix_offset_s: float = 0.0  # from that clock to ``ClusterTime``


class Removed(Message, frozen=True, tag=15):
    """From the replica: this server was removed; the responder is silent until the next lease."""


class Propose(Message, frozen=True, tag=4):
    """From the responder: a request to commit a command to the log."""

    number: int
    command: Register | Renew | RecordReports | Hold | Join | JoinServer


class ProposeResult(Message, frozen=True, tag=5):
    """From the replica: the result of a ``Propose``. Its rows were sent in earlier frames."""

    number: int
    applied: bool
    refused: Reason | None = None
    detail: str = ""  # of the refusal of a join, for its host


class Cloned(Message, frozen=True, tag=11):
    """From the responder: a peer reports that another host uses the same keys."""

    peer: PeerNumber
    address: bytes  # of an endpoint that the peer registers, or b""


class Barrier(Message, frozen=True, tag=6):
    """From the responder: a request for a read barrier, to confirm that its tables are current."""

    number: int


class BarrierDone(Message, frozen=True, tag=7):
    """From the replica: a read barrier has ended. If ``ok``, all earlier changes have been sent."""

    number: int
    ok: bool


class Contact(Struct, frozen=True, array_like=True):
    """A record that ``agent`` was notified about the peer ``subject``. Both are peer numbers."""

    agent: PeerNumber
    subject: PeerNumber
    age_s: float
    state: str  # sent; or, if an acknowledgement is missing, pending or timed_out


class ContactsQuery(Message, frozen=True, tag=8):
    """From the replica: a query for the tunnel setups of ``peer`` with ``other``; 0 matches all."""

    number: int
    peer: PeerNumber
    other: PeerNumber
    limit: Annotated[int, msgspec.Meta(ge=0)]


class ContactsReply(Message, frozen=True, tag=9):
    """From the responder: the reply to ``ContactsQuery``, with the newest contact first."""

    number: int
    contacts: tuple[Contact, ...]


class PairsQuery(Message, frozen=True, tag=17):
    """From the replica: a query for one page of a tenant's pairs of peers that are in contact."""

    number: int
    tenant: TenantId
    after: tuple[int, int] = (0, 0)  # from the last page


class PairsReply(Message, frozen=True, tag=18):
    """From the responder: the reply to ``PairsQuery``. Each pair is a peer and its subscriber."""

    number: int
    pairs: tuple[tuple[PeerNumber, PeerNumber], ...]
    after: tuple[int, int] | None  # for the next page; None on the last one


class DeviceUsage(Struct, frozen=True, gc=False, array_like=True):
    """The byte counters that a gateway's member has last reported for a device."""

    member: PeerNumber  # the sender of the hint
    bytes_in: int
    bytes_out: int
    at: float  # CLOCK_BOOTTIME seconds; in a reply, the age in seconds


class DeviceUsageQuery(Message, frozen=True, tag=30):
    """From the replica: a query for the byte counters that gateways reported for some devices."""

    number: int
    devices: tuple[PeerNumber, ...]


class DeviceUsageReply(Message, frozen=True, tag=31):
    """From the responder: the reply to ``DeviceUsageQuery``, without unreported devices."""

    number: int
    by_device: dict[PeerNumber, DeviceUsage]


class InspectionQuery(Message, frozen=True, tag=40):
    """From the replica: a query for an agent's answer to a question, which is sent if need be."""

    number: int
    agent: PeerNumber
    question: inspection.Question


class InspectionReply(Message, frozen=True, tag=41):
    """From the responder: the reply to ``InspectionQuery``."""

    number: int
    answer: inspection.Answer | None


class UnconfirmedHost(Struct, frozen=True, gc=False, array_like=True):
    """A host that may have a tunnel to a revoked peer, and the revocation that it must confirm."""

    host: PeerNumber
    revocation: int
    is_reachable: bool = False  # The replica sets it.


class UnconfirmedQuery(Message, frozen=True, tag=34):
    """From the replica: a query for the hosts that have not confirmed the revocation of ``peer``.

    Without a peer, it asks for the hosts of all tenants whose confirmation is overdue.
    """

    number: int
    tenant: TenantId = DEFAULT_TENANT
    peer: PeerNumber = NO_PEER
    remind: tuple[PeerNumber, ...] = ()  # hosts that shall get their revocations again


class UnconfirmedReply(Message, frozen=True, tag=35):
    """From the responder: the reply to ``UnconfirmedQuery``."""

    number: int
    hosts: tuple[UnconfirmedHost, ...]


class ResponderNote(Message, frozen=True, tag=10):
    """From the responder: counters for the replica's status and metrics, about once a second."""

    counters: dict[str, int]
    histograms: dict[str, Buckets] = {}
    heard: tuple[
        PeerNumber, ...
    ] = ()  # the hosts and devices with a sign of life since the last note


class EarlierCounts(Message, frozen=True, tag=32):
    """From the replica: the last counters of a responder's shard, before the first frame."""

    counters: dict[str, int] = {}
    histograms: dict[str, Buckets] = {}


class Call(Message, frozen=True, tag=12):
    """From the admin process: a remote call of the log's method ``what``; see CALLS."""

    number: int
    what: str
    arguments: Any


class Returned(Message, frozen=True, tag=13):
    """From the replica: the result of a ``Call``. Its rows were sent in earlier frames."""

    number: int
    value: Any = None
    refused: str | None = None  # the error message, if the call failed
    ends: bool = False  # The error is a LogError, so the replica is about to exit.


class CountersView(TypedDict):
    """A server's counters by name, grouped by their source."""

    replica: dict[str, int]
    log: dict[str, int]
    responders: list[dict[str, int]]
    histograms: dict[str, Buckets]  # of the log, and of all responders together


def no_counters() -> CountersView:
    """Return an empty ``CountersView``."""
    return {"replica": {}, "log": {}, "responders": [], "histograms": {}}


def sum_counters(counters: Iterable[Mapping[str, int]]) -> Counter[str]:
    """Add up the counters of several processes. A restarted one counts from 0 again."""
    summed = Counter[str]()
    for values in counters:
        summed.update(values)
    return summed


class ReplicaStatus(Message, frozen=True, tag=14):
    """From the replica: the server's status, sent to the admin process every 0.1 s."""

    status: LogStatus
    members: tuple[Member, ...]  # the voters; none on etcd
    note: bytes  # this server's encoded ServerNote
    responding: int  # the number of responders that are up to date and have reported recently
    counters: CountersView
    relay: dict[str, int] = {}  # the relay's counters; empty until they have been read


# The methods of ``OperatorsLog`` and ``OperatorsVoters`` that the admin process may call, with the
# types of their arguments and result.
VOTER_CALLS = {"hand_over"}
CALLS: dict[str, tuple[Any, Any]] = {
    "submit": (tuple[bytes, float], Proposal),
    "read_barrier": (tuple[float], int | None),
    "hand_over": (tuple[str | None, float], str),
    "ask": (tuple[str, bytes, float], bytes | None),
}
Query: TypeAlias = (
    ContactsQuery | PairsQuery | DeviceUsageQuery | InspectionQuery | UnconfirmedQuery
)
Reply: TypeAlias = (
    ContactsReply | PairsReply | DeviceUsageReply | InspectionReply | UnconfirmedReply
)
ToFollower: TypeAlias = (
    Frame
    | Lease
    | Removed
    | ProposeResult
    | BarrierDone
    | Query
    | Returned
    | ReplicaStatus
    | EarlierCounts
)
ToReplica: TypeAlias = (
    ServesShard | Attach | Propose | Cloned | Barrier | ResponderNote | Reply | Call
)
TO_REPLICA = msgspec.msgpack.Decoder(tuple[ToReplica, ...])
TO_FOLLOWER = msgspec.msgpack.Decoder(tuple[ToFollower, ...])
Sent = TypeVar("Sent", ToReplica, ToFollower)
Received = TypeVar("Received", ToReplica, ToFollower)


class StreamLink(Generic[Sent, Received]):
    """One end of a Unix socket to or from the replica. It batches messages in a bounded buffer."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        decoder: msgspec.msgpack.Decoder[tuple[Received, ...]],
    ) -> None:
        """Wrap a connection of the running loop. ``decoder`` is TO_REPLICA or TO_FOLLOWER."""
        self._reader = reader
        self._writer = writer
        self._decoder: msgspec.msgpack.Decoder[tuple[Received, ...]] = decoder
        writer.transport.set_write_buffer_limits(MAX_BUFFERED_BYTES)
        self._batch: list[bytes] = []  # encoded messages that wait for the next flush
        self._batch_bytes = 0
        self._received_bytes = 0  # bytes received since the last yield to the event loop

    @property
    def is_full(self) -> bool:
        """Whether the write buffer is over its limit, or the connection is closing."""
        transport = self._writer.transport
        size = transport.get_write_buffer_size() + self._batch_bytes
        return transport.is_closing() or size > MAX_BUFFERED_BYTES

    def send(self, *messages: Sent) -> bool:
        """Send messages in one batch. Small sends of one loop iteration share a batch.

        Returns False, and drops the messages, if the link is full.
        """
        if self.is_full:
            return False
        if not self._batch:
            asyncio.get_running_loop().call_soon(self._flush)
        encoded = list(map(msgspec.msgpack.encode, messages))
        self._batch += encoded
        self._batch_bytes += sum(map(len, encoded))
        if self._batch_bytes > FLUSH_BYTES:
            self._flush()
        return True

    def _flush(self) -> None:
        if self._batch:
            array = msgpack_array(self._batch)
            self._writer.write(len(array).to_bytes(4) + array)
            self._batch = []
            self._batch_bytes = 0

    async def drain(self) -> None:
        """Flush, and wait until the write buffer is below its limit. Raises ConnectionError."""
        self._flush()
        await self._writer.drain()

    async def receive(self) -> tuple[Received, ...]:
        """Return the next batch. Yields to the event loop after every FLUSH_BYTES.

        Raises EOFError or ConnectionError when the connection ends, and ValueError for a malformed
        batch.
        """
        if self._received_bytes > FLUSH_BYTES:
            self._received_bytes = 0
            await asyncio.sleep(0)
        size = int.from_bytes(await self._reader.readexactly(4))
        self._received_bytes += size
        if size > MAX_BATCH_BYTES:
            raise ValueError(f"{size} bytes of messages")
        messages: tuple[Received, ...] = self._decoder.decode(await self._reader.readexactly(size))
        return messages

    async def close(self) -> None:
        """Close the connection, and drop any unsent messages."""
        self._writer.transport.abort()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()


async def connect(path: Path) -> StreamLink[ToReplica, ToFollower]:
    """Connect to the replica's socket, retrying with exponential backoff until it succeeds."""
    pause = MIN_RECONNECT_S
    while True:
        try:
            reader, writer = await unix_streams.connect(path, limit=MAX_BUFFERED_BYTES)
            return StreamLink(reader, writer, TO_FOLLOWER)
        except OSError:  # A missing socket, a refusal and a full backlog are all temporary.
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_RECONNECT_S)
