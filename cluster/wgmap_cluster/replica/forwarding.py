"""The choice of the server that decides a command, and the messages that take it there.

Any server may decide, but of two that do so at once, one loses the race and has to start again. So
the choice affects only the speed. The messages travel by ``ask``, between different releases too.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec
from msgspec import Struct

from wgmap_cluster.log.interface import LogStatus, Outcome, Proposal
from wgmap_cluster.state.commands import Done, Reason, Refused
from wgmap_cluster.state.machine import Machine

BATCH_REQUEST = b"decide"  # followed by a ``Batch``
CONTENTION_S = 2.0  # For this long after a lost race, the servers leave decisions to the leader.
PATIENCE_S = 0.5  # A leader that owes an answer for longer gets no further batch,
AVOIDANCE_S = 4.0  # until it answers, or until the log has had this long to notice its death.
_TEXT_BYTES = 48 * 1024  # of all verdicts in a reply, which must fit MAX_ASK_BYTES


class Routing(Protocol):
    """A strategy that chooses between this server and the leader."""

    def choose(self, now: float, status: LogStatus) -> str | None:
        """Return the server that gets the next batch, or None to decide it here."""

    def on_answer(self, name: str) -> None:
        """Record that a server has answered a batch."""


class ToLeader:
    """For the embedded log, where every entry passes through the leader anyway."""

    def choose(self, now: float, status: LogStatus) -> str | None:  # noqa: ARG002  # See Routing.
        """Return the leader, if that is another server and connected."""
        return _remote_leader(status)

    def on_answer(self, name: str) -> None:
        """Do nothing: Raft replaces a silent leader."""


class AfterLostRace:
    """For etcd, where forwarding takes three writes instead of one.

    The winner of a race forwards too. Otherwise it would always be one step ahead of the leader.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._lost_races = 0
        self._chosen_at = float("-inf")
        self._forwards_until = float("-inf")
        self._unanswered_since: dict[str, float] = {}

    def choose(self, now: float, status: LogStatus) -> str | None:
        """Return the leader if any server has just lost a race, and the leader answers."""
        # After a pause, the races that are news to this server may be long past.
        if self._machine.lost_races > self._lost_races and now - self._chosen_at < CONTENTION_S:
            self._forwards_until = now + CONTENTION_S
        self._lost_races = self._machine.lost_races
        self._chosen_at = now
        leader = _remote_leader(status)
        if leader is None or now >= self._forwards_until:
            return None
        silence_s = now - self._unanswered_since.setdefault(leader, now)
        if silence_s > AVOIDANCE_S:
            self._unanswered_since[leader] = now
        return None if PATIENCE_S < silence_s <= AVOIDANCE_S else leader

    def on_answer(self, name: str) -> None:
        """Record that a server has answered a batch."""
        self._unanswered_since.pop(name, None)


def _remote_leader(status: LogStatus) -> str | None:
    leader = status.others.get(status.leader or "")
    return leader.name if leader is not None and leader.connected else None


class Batch(Struct, frozen=True, array_like=True):
    """Commands that a server asks the leader to decide."""

    base: int  # the sender's ``Machine.base``
    commands: list[tuple[bytes, float]]  # each with the seconds until its deadline

    def encode(self) -> bytes:
        """Encode the request."""
        return BATCH_REQUEST + msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, request: bytes) -> "Batch":
        """Decode a request. Raises ValueError."""
        return msgspec.msgpack.decode(request.removeprefix(BATCH_REQUEST), type=cls)


class Verdict(Struct, frozen=True, array_like=True):
    """The ``Proposal`` of a forwarded command."""

    outcome: Outcome
    count: int = 0  # ``Done.count``
    refusal: str = ""  # the name of a ``Reason``
    text: bytes = b""  # ``Refused.detail`` or ``Proposal.reason``, as UTF-8 that may be cut short
    position: int | None = None

    @classmethod
    def of(cls, proposal: Proposal, max_text_bytes: int) -> "Verdict":
        """Convert a proposal for the reply."""
        match proposal.result:
            case Done(count):
                return cls(proposal.outcome, count)
            case Refused(reason, detail, position):
                text = detail.encode()[:max_text_bytes]
                return cls(proposal.outcome, refusal=reason.name, text=text, position=position)
            case _:
                return cls(proposal.outcome, text=proposal.reason.encode()[:max_text_bytes])

    def proposal(self, index: int) -> Proposal:
        """Convert the verdict back, given the reply's index."""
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
    """The answer to a ``Batch``. It holds at its sender once that has applied ``index``."""

    index: int
    verdicts: list[Verdict | None]  # None: The command was not decided, and may be sent again.

    @classmethod
    def of(cls, index: int, proposals: Sequence[Proposal | None]) -> "Reply":
        """Return the reply with the outcome of each command."""
        max_text_bytes = _TEXT_BYTES // max(1, len(proposals))
        verdicts = [Verdict.of(each, max_text_bytes) if each else None for each in proposals]
        return cls(index, verdicts)
