"""The messages between Raft servers. Each travels as one frame of the transport.

A frame is a msgpack array of the message's tag and its fields. Decoding checks the types, whereas
PySyncObj's pickle would let anyone who reaches the port run code. Indexes start at 1. So do
elections' terms; the entries with which a cluster is founded have term 0.

Replies to the leader carry the term and round of their request. Without the term, an
acknowledgement from an old term could commit an entry. ``replication.Leader`` explains rounds.
"""

from typing import Annotated, TypeAlias

import msgspec

MAX_FRAME_BYTES = 4 * 1024 * 1024
Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Base(msgspec.Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """Base class of the messages. Tags are part of the wire format: never reuse a tag."""


class AppendEntries(Base, frozen=True, tag=1):
    """The entries that follow ``prev_index``, or a heartbeat if empty (Raft paper, figure 2)."""

    term: Number
    round: Number
    prev_index: Number
    prev_term: Number
    commit: Number  # the leader's commit index
    entries: tuple[tuple[bytes, Number, Number], ...]  # (command, index, term)


class AppendReply(Base, frozen=True, tag=2):
    """The reply to AppendEntries.

    On success, the follower's log matches the leader's up to index ``at``. Otherwise ``at`` is the
    index from which the leader should resend.
    """

    term: Number
    round: Number
    success: bool
    at: Number


class PreVote(Base, frozen=True, tag=3):
    """Asks whether the receiver would vote in ``term``. Changes no state (Raft thesis, 9.6)."""

    term: Number
    last_index: Number
    last_term: Number


class PreVoteReply(Base, frozen=True, tag=4):
    """The reply to the PreVote for term ``asked``. ``term`` is the voter's current term."""

    term: Number
    asked: Number
    granted: bool


class RequestVote(Base, frozen=True, tag=5):
    """A candidate's request for a vote. ``transfer`` is set if the leader sent it TimeoutNow."""

    term: Number
    last_index: Number
    last_term: Number
    transfer: bool


class VoteReply(Base, frozen=True, tag=6):
    """A vote for the receiver in ``term``. A denied request gets no reply."""

    term: Number


class TimeoutNow(Base, frozen=True, tag=7):
    """Tells the target of a leadership transfer to start an election now (Raft thesis, 3.10)."""

    term: Number


class InstallSnapshot(Base, frozen=True, tag=8):
    """A chunk of the leader's snapshot file, or a heartbeat if empty (Raft paper, figure 13)."""

    term: Number
    round: Number
    last_index: Number  # of the last entry that the snapshot covers
    last_term: Number
    offset: Number
    total: Number  # the size of the file in bytes
    data: bytes


class InstallSnapshotReply(Base, frozen=True, tag=9):
    """The follower has ``offset`` bytes. ``done``: the snapshot is installed, or is not needed."""

    term: Number
    round: Number
    last_index: Number
    offset: Number
    done: bool


class Propose(Base, frozen=True, tag=10):
    """Commands that a follower forwards to the leader of ``term``.

    A receiver that is not the leader of exactly this term refuses them. The refusal is final,
    because that server will not lead this term later.
    """

    term: Number
    items: tuple[tuple[Number, bytes], ...]  # (request ID, command)


class Proposed(Base, frozen=True, tag=11):
    """The reply to Propose: the index at which the leader of ``term`` appended each command.

    Index 0 is a refusal. ``reason`` explains it, and is empty if the replying server is not the
    leader.
    """

    term: Number
    items: tuple[tuple[Number, Number], ...]  # (request ID, index)
    reason: str


class ReadRequest(Base, frozen=True, tag=12):
    """A follower's request for a read index (Raft thesis, 6.4)."""

    id: Number


class ReadReply(Base, frozen=True, tag=13):
    """The read index for request ``id``, or 0 if the receiver cannot confirm its leadership."""

    id: Number
    at: Number


class PublishedNote(Base, frozen=True, tag=14):
    """A server's periodic status note (``ReplicatedLog.publish``), with its peak fsync time."""

    data: bytes
    fsync_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0


class Ask(Base, frozen=True, tag=15):
    """An RPC from one server to another, outside the log (``ReplicatedLog.ask``)."""

    id: Number
    data: bytes


class AskReply(Base, frozen=True, tag=16):
    """The reply to the Ask with the same ``id``."""

    id: Number
    data: bytes


Message: TypeAlias = (
    AppendEntries
    | AppendReply
    | PreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | TimeoutNow
    | InstallSnapshot
    | InstallSnapshotReply
    | Propose
    | Proposed
    | ReadRequest
    | ReadReply
    | PublishedNote
    | Ask
    | AskReply
)

encode = msgspec.msgpack.encode
_DECODER = msgspec.msgpack.Decoder(Message)


def decode(frame: bytes) -> Message:
    """Decode a frame. Raises ValueError if it is malformed."""
    return _DECODER.decode(frame)
