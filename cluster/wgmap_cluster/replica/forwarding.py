"""Chooses the server that runs a command, and defines the messages that forward it there.

Any server may run and commit commands, but of two that do so at once, one loses the race and has to
start again. The messages travel by ``LogReader.ask``, between different releases too.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec import Struct

from wgmap_cluster.log.interface import Outcome, Proposal
from wgmap_cluster.state.commands import Done, Reason, Refused

BATCH_REQUEST = b"decide"  # followed by a ``Batch``
CONTENTION_S = 2.0  # For this long, the loser of a race leaves decisions to the winner.
PATIENCE_S = 0.5  # A winner that has not replied for longer gets no further batch.
_TEXT_BYTES = 48 * 1024  # of all verdicts in a reply, which must fit MAX_ASK_BYTES


class Situation(NamedTuple):
    """The inputs from which a server chooses where its next batch of commands is run."""

    leader: str | None  # ``LogStatus.leader``
    winner: str  # ``Machine.winner``
    winner_silent_s: float  # the age of the oldest batch that the winner has not answered, or 0
    since_lost_race_s: float  # since the last entry of this server that was skipped


# A routing strategy. If it names no other connected server, this server decides the commands.
Routing: TypeAlias = Callable[[Situation], str | None]


def to_leader(situation: Situation) -> str | None:
    """Forward commands to the Raft leader, through which every log entry passes anyway."""
    return situation.leader


def to_winner(situation: Situation) -> str | None:
    """Forward commands to the server that has just won a write conflict in etcd, if any.

    Otherwise this server decides, because forwarding takes three writes to etcd instead of one. The
    leader has no shorter path to etcd than the others, and may be slow or dead for seconds. The
    winner of a race has just shown that it works.
    """
    is_contended = situation.since_lost_race_s < CONTENTION_S
    return situation.winner if is_contended and situation.winner_silent_s < PATIENCE_S else None


class Batch(Struct, frozen=True, array_like=True):
    """A batch of commands that one server forwards to another, which decides and commits them."""

    sender: str
    index: int  # of the last entry that the sender had applied
    commands: list[tuple[bytes, float]]  # each with the seconds until its deadline

    def encode(self) -> bytes:
        """Encode the batch as a request to another server."""
        return BATCH_REQUEST + msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, request: bytes) -> "Batch":
        """Decode another server's request into a batch. Raises ValueError."""
        return msgspec.msgpack.decode(request.removeprefix(BATCH_REQUEST), type=cls)


class ForwardedOutcome(Struct, frozen=True, array_like=True):
    """The outcome (``Proposal``) of one forwarded command, in the form that a reply carries."""

    outcome: Outcome
    count: int = 0  # ``Done.count``
    refusal: str = ""  # the name of a ``Reason``
    text: bytes = b""  # ``Refused.detail`` or ``Proposal.reason``, as UTF-8 that may be cut short
    position: int | None = None

    @classmethod
    def of(cls, proposal: Proposal, max_text_bytes: int) -> "ForwardedOutcome":
        """Convert a forwarded command's outcome to its form in the reply, with its text cut."""
        match proposal.result:
            case Done(count):
                return cls(proposal.outcome, count)
            case Refused(reason, detail, position):
                text = detail.encode()[:max_text_bytes]
                return cls(proposal.outcome, refusal=reason.name, text=text, position=position)
            case _:
                return cls(proposal.outcome, text=proposal.reason.encode()[:max_text_bytes])

    def proposal(self, index: int) -> Proposal:
        """Convert a forwarded command's outcome back to a ``Proposal`` at the reply's log index."""
        text = self.text.decode(errors="ignore")
        if self.outcome is not Outcome.APPLIED:
            return Proposal(self.outcome, reason=text)
        if not self.refusal:
            return Proposal(self.outcome, index, Done(self.count))
        if reason := Reason.__members__.get(self.refusal):
            return Proposal(self.outcome, index, Refused(reason, text, self.position))
        unknown = Refused(Reason.OTHER, f"{self.refusal} {text}".strip(), self.position)
        return Proposal(self.outcome, index, unknown)


class Reply(Struct, frozen=True, array_like=True):
    """The outcomes of forwarded commands, valid once their sender has applied log ``index``."""

    index: int
    verdicts: list[
        ForwardedOutcome | None
    ]  # None: The command was not decided, and may be sent again.

    @classmethod
    def of(cls, index: int, proposals: Sequence[Proposal | None]) -> "Reply":
        """Return the reply with the outcome of each command."""
        max_text_bytes = _TEXT_BYTES // max(1, len(proposals))
        verdicts = [
            ForwardedOutcome.of(each, max_text_bytes) if each else None for each in proposals
        ]
        return cls(index, verdicts)
