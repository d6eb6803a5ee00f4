"""What a replica and the processes that follow it say to each other; all are of one version.

All messages of one direction keep their order: a lease that comes after changes was true with these
changes applied. The replica listens. On the wire: the length of what comes (4 bytes), then a
msgpack array of messages.
"""

import asyncio
import contextlib
from pathlib import Path
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec
from msgspec import Struct
from typing_extensions import TypedDict

from wgmap.daemon.metrics.histogram import Buckets
from wgmap.net import unix
from wgmap_cluster.log.interface import LogStatus, Member, Proposal
from wgmap_cluster.state.commands import Join, Reason, Register, Renew
from wgmap_cluster.state.rows import Row

SOCKET_NAME = "stream.sock"  # in the state directory
MAX_BUFFERED_BYTES = 256 * 1024  # that wait for the other end; also of what is read ahead
TOGETHER_BYTES = 16 * 1024  # of one turn: under a millisecond of work for who reads them
MAX_BATCH_BYTES = 64 << 20  # bytes of messages that were sent together
FIRST_S, MOST_S = 0.02, 0.5  # between two attempts to connect
Source: TypeAlias = tuple[str, int]  # address as text, UDP port


class Message(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A message."""


class Attach(Message, frozen=True, tag=1):
    """Responder or admin, first: the last index that its tables have (0: none), and whose."""

    index: int
    cluster: bytes
    is_admin: bool = False


class Frame(Message, frozen=True, tag=2):
    """Replica: rows as of an index.

    ``begins``: a walk through the whole state begins; the tables that the responder has stay
    in use until one comes that ``ends``.
    """

    index: int
    rows: tuple[Row, ...] = ()
    begins: bool = False
    ends: bool = False


class Lease(Message, frozen=True, tag=3):
    """Replica: answers are authoritative until ``until`` (CLOCK_BOOTTIME seconds)."""

    until: float


class Propose(Message, frozen=True, tag=4):
    """Responder: have a command committed."""

    number: int
    command: Register | Renew | Join


class ProposeResult(Message, frozen=True, tag=5):
    """Replica: what became of that; if it was applied, the frames before this have its changes."""

    number: int
    applied: bool
    refused: Reason | None = None


class Cloned(Message, frozen=True, tag=11):
    """Responder: a peer says that another host has its keys, too."""

    peer: int
    address: bytes  # of an endpoint that it registers; b"": none


class Barrier(Message, frozen=True, tag=6):
    """Responder: have a read barrier for the refreshes that carry this number."""

    number: int


class BarrierDone(Message, frozen=True, tag=7):
    """Replica: all that was committed before Barrier came is in the frames before this; or not."""

    number: int
    ok: bool


class Contact(Struct, frozen=True, array_like=True):
    """That an agent was notified of a peer, when, and whether it acknowledged that."""

    agent: int
    subject: int
    at: float  # CLOCK_BOOTTIME seconds; between servers how long ago
    state: str  # acknowledged, pending or timed_out


class PeerQuery(Message, frozen=True, tag=8):
    """Replica: which agents were notified of which peers? Only ``peer`` and ``other``, if not 0."""

    number: int
    peer: int
    other: int
    most: int


class ContactsReply(Message, frozen=True, tag=9):
    """Responder: the answer, the newest first."""

    number: int
    contacts: tuple[Contact, ...]


class ResponderNote(Message, frozen=True, tag=10):
    """Responder: counters for the replica's status and metrics, every second or so."""

    counters: dict[str, int]
    histograms: dict[str, Buckets] = {}


class Call(Message, frozen=True, tag=12):
    """Admin: have something done, see CALLS."""

    number: int
    what: str
    arguments: Any


class Returned(Message, frozen=True, tag=13):
    """Replica: what came of it. The frames before this have all that it changed."""

    number: int
    value: Any = None
    refused: str | None = None  # why nothing came of it
    ends: bool = False  # for the log goes no further: the replica ends, too


class CountersView(TypedDict):
    """What a server counted, by name; each responder for itself."""

    replica: dict[str, int]
    log: dict[str, int]
    responders: list[dict[str, int]]
    histograms: dict[str, Buckets]  # of the log and the responder


def no_counters() -> CountersView:
    """Return the counters of a server that counts nothing."""
    return {"replica": {}, "log": {}, "responders": [], "histograms": {}}


class ReplicaStatus(Message, frozen=True, tag=14):
    """Replica: how the server is, to the admin process every 0.1 s."""

    status: LogStatus
    members: tuple[Member, ...]
    note: bytes  # the server's own
    responding: int  # responders that have everything and report
    counters: CountersView


# What the admin process calls by name, with the types of arguments and result: methods of
# ``raft.interface.ReplicatedLog``.
CALLS: dict[str, tuple[Any, Any]] = {
    "propose": (tuple[bytes, float], Proposal),
    "read_barrier": (tuple[float], int | None),
    "add_member": (tuple[Member, float], Proposal),
    "remove_member": (tuple[str, float], Proposal),
    "hand_over": (tuple[str | None, float], str),
    "ask": (tuple[str, bytes, float], bytes | None),
}
ToFollower: TypeAlias = (
    Frame | Lease | ProposeResult | BarrierDone | PeerQuery | Returned | ReplicaStatus
)
ToReplica: TypeAlias = Attach | Propose | Cloned | Barrier | ResponderNote | ContactsReply | Call
TO_REPLICA = msgspec.msgpack.Decoder(tuple[ToReplica, ...])
TO_FOLLOWER = msgspec.msgpack.Decoder(tuple[ToFollower, ...])
Sent = TypeVar("Sent", ToReplica, ToFollower)
Received = TypeVar("Received", ToReplica, ToFollower)


class Link(Generic[Sent, Received]):
    """One end of a connection, with what it sends and receives."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        received: msgspec.msgpack.Decoder[tuple[Received, ...]],
    ) -> None:
        """Take over a connection; it belongs to the running loop."""
        self._reader, self._writer = reader, writer
        self._received: msgspec.msgpack.Decoder[tuple[Received, ...]] = received
        writer.transport.set_write_buffer_limits(MAX_BUFFERED_BYTES)
        self._together: list[bytes] = []  # messages of this turn of the loop
        self._size = 0  # of these
        self._taken = 0  # bytes that were received since others had their turn

    @property
    def is_full(self) -> bool:
        """Whether the other end does not read, or is gone."""
        transport = self._writer.transport
        size = transport.get_write_buffer_size() + self._size
        return transport.is_closing() or size > MAX_BUFFERED_BYTES

    def send(self, *messages: Sent) -> bool:
        """Send messages together, with others of this turn of the loop where they are small.

        False: the link is full, and they are left out.
        """
        if self.is_full:
            return False
        if not self._together:
            asyncio.get_running_loop().call_soon(self._flush)
        encoded = list(map(msgspec.msgpack.encode, messages))
        self._together += encoded
        self._size += sum(map(len, encoded))
        if self._size > TOGETHER_BYTES:
            self._flush()
        return True

    def _flush(self) -> None:
        if self._together:
            array = b"\xdd" + len(self._together).to_bytes(4)  # as msgpack writes a long one
            size = (len(array) + self._size).to_bytes(4)
            self._writer.write(b"".join((size, array, *self._together)))
            self._together, self._size = [], 0

    async def drain(self) -> None:
        """Wait until there is room; raises ConnectionError."""
        self._flush()
        await self._writer.drain()

    async def receive(self) -> tuple[Received, ...]:
        """Wait for what was sent together; others have their turn after TOGETHER_BYTES.

        Raises EOFError and ConnectionError at the end, ValueError for what are no messages.
        """
        if self._taken > TOGETHER_BYTES:
            self._taken = 0
            await asyncio.sleep(0)
        size = int.from_bytes(await self._reader.readexactly(4))
        self._taken += size
        if size > MAX_BATCH_BYTES:
            raise ValueError(f"{size} bytes of messages")
        messages: tuple[Received, ...] = self._received.decode(await self._reader.readexactly(size))
        return messages

    async def close(self) -> None:
        """Close this end; what still waits is dropped."""
        self._writer.transport.abort()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()


async def connect(path: Path) -> Link[ToReplica, ToFollower]:
    """Connect to a replica; while there is none, try again, less and less often."""
    pause = FIRST_S
    while True:
        try:
            with unix.short_path(path) as name:
                reader, writer = await asyncio.open_unix_connection(name, limit=MAX_BUFFERED_BYTES)
            return Link(reader, writer, TO_FOLLOWER)
        except OSError:  # absent, refused, or its queue full: all pass
            await asyncio.sleep(pause)
            pause = min(2 * pause, MOST_S)
