"""What servers say to each other; each message is one frame on a connection.

A frame is a msgpack array: the number of the message's kind, then its fields, whose types are
checked (the library's pickle would let anyone who reaches the port run code). Replies carry the
term and the round of what they answer (P6: an acknowledgement without a term let an old one
commit). Indices and terms count from 1.
"""

from typing import Annotated, TypeAlias

import msgspec

MAX_FRAME_BYTES = 4 << 20
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class Base(msgspec.Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """A message; its tag is on the wire, so none is ever used again."""


class AppendEntries(Base, frozen=True, tag=1):
    """Entries after ``prev_index``; a heartbeat where there are none (Raft, figure 2)."""

    term: Number
    round: Number
    prev_index: Number
    prev_term: Number
    commit: Number
    entries: tuple[tuple[bytes, Number, Number], ...]


class AppendReply(Base, frozen=True, tag=2):
    """``success``: the log matches the leader's up to ``at``; else: resume at ``at``."""

    term: Number
    round: Number
    success: bool
    at: Number


class PreVote(Base, frozen=True, tag=3):
    """Would you vote for me in ``term``? Changes nothing (Raft thesis, 9.6)."""

    term: Number
    last_index: Number
    last_term: Number


class PreVoteReply(Base, frozen=True, tag=4):
    """A yes to the pre-vote for ``asked``; or a no that tells a higher ``term``."""

    term: Number
    asked: Number
    granted: bool


class RequestVote(Base, frozen=True, tag=5):
    """Vote for me; ``transfer``: the leader asked for this election."""

    term: Number
    last_index: Number
    last_term: Number
    transfer: bool


class VoteReply(Base, frozen=True, tag=6):
    """A vote for the receiver in ``term``."""

    term: Number


class TimeoutNow(Base, frozen=True, tag=7):
    """Take over: stand for election at once (Raft thesis, 3.10)."""

    term: Number


class Install(Base, frozen=True, tag=8):
    """A piece of the snapshot file whose last entry is (last_index, last_term)."""

    term: Number
    round: Number
    last_index: Number
    last_term: Number
    offset: Number
    total: Number
    data: bytes


class InstallReply(Base, frozen=True, tag=9):
    """The receiver has the file up to ``offset``; ``done``: it is restored, or not needed."""

    term: Number
    round: Number
    last_index: Number
    offset: Number
    done: bool


class Propose(Base, frozen=True, tag=10):
    """Commands for the leader of ``term``, each with an id unique to the sender's incarnation.

    A server that does not lead in just this term refuses, for good: it never will again.
    """

    term: Number
    items: tuple[tuple[Number, bytes], ...]


class Proposed(Base, frozen=True, tag=11):
    """Where the leader put them in ``term``: (request id, index).

    Index 0: refused; ``reason`` says why, or is empty where the receiver does not lead.
    """

    term: Number
    items: tuple[tuple[Number, Number], ...]
    reason: str


class ReadRequest(Base, frozen=True, tag=12):
    """Asks the leader for a read index."""

    id: Number


class ReadReply(Base, frozen=True, tag=13):
    """The read index for request ``id``, 0 where the leader cannot confirm that it leads."""

    id: Number
    at: Number


class Note(Base, frozen=True, tag=14):
    """What the sender published."""

    data: bytes


class Ask(Base, frozen=True, tag=15):
    """A request that bypasses the log (ReplicatedLog.ask); a server that is too old breaks off."""

    id: Number
    data: bytes


class Answer(Base, frozen=True, tag=16):
    """The answer to request ``id``."""

    id: Number
    data: bytes


Message: TypeAlias = (
    AppendEntries | AppendReply | PreVote | PreVoteReply | RequestVote | VoteReply | TimeoutNow
    | Install | InstallReply | Propose | Proposed | ReadRequest | ReadReply | Note
    | Ask | Answer
)  # fmt: skip

encode = msgspec.msgpack.encode
_DECODER = msgspec.msgpack.Decoder(Message)


def decode(frame: bytes) -> Message:
    """Return the message in a frame; raises ValueError."""
    return _DECODER.decode(frame)
