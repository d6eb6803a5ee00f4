"""What a replica and the processes that follow it say to each other; all are of one version.

All messages of one direction keep their order: a lease that comes after changes was true with these
changes applied.
"""

from typing import Any, TypeAlias

from msgspec import Struct
from typing_extensions import TypedDict

from wgmap_cluster.raft.interface import LogStatus, Member, Proposal
from wgmap_cluster.state.commands import Join, Reason, Register, Seen
from wgmap_cluster.state.rows import Row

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
    command: Register | Seen | Join


class Ended(Message, frozen=True, tag=5):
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


class Known(Message, frozen=True, tag=9):
    """Responder: the answer, the newest first."""

    number: int
    contacts: tuple[Contact, ...]


class ResponderNote(Message, frozen=True, tag=10):
    """Responder: counters for the replica's status and metrics, every second or so."""

    counters: dict[str, int]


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


def no_counters() -> CountersView:
    """Return the counters of a server that counts nothing."""
    return {"replica": {}, "log": {}, "responders": []}


class Glance(Message, frozen=True, tag=14):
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
ToFollower: TypeAlias = Frame | Lease | Ended | BarrierDone | PeerQuery | Returned | Glance
ToReplica: TypeAlias = Attach | Propose | Cloned | Barrier | ResponderNote | Known | Call
