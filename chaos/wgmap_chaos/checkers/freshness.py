"""The freshness guarantees for the answers about one EID.

- An authoritative answer is at most the staleness bound out of date, and a refresh is never stale.
- A server never returns to an older registration, except after a crash, until it has a lease again.
- A server that has had no quorum for that bound gives no authoritative answer or acknowledgement.

One client registers with increasing numbers (the locator's port), and others look the EID up. All
times come from one clock. A server decides its answer after the lookup was sent, so the answer is
judged by the send time: a pause between decision and reply neither excuses nor causes a violation.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from wgmap_chaos.checkers.result import Violation


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """A server's acknowledgement (Map-Notify) of the registration with this sequence number."""

    number: int
    server: str
    sent: float  # when the Map-Register was first sent to this server
    received: float


@dataclass(frozen=True, slots=True)
class Answered:
    """A Map-Reply to one lookup."""

    number: int  # of the registration that it shows; 0: none
    server: str
    sent: float  # when the lookup was sent
    received: float
    authoritative: bool
    refresh: bool = False  # whether the lookup asked for a linearizable answer


@dataclass(frozen=True, slots=True)
class Cut:
    """A partition that left ``servers`` without a quorum from ``since`` to ``until``."""

    servers: frozenset[str]
    since: float
    until: float

    def covers(self, server: str, sent: float, received: float, bound_s: float) -> bool:
        """Return whether a server answered a request while this partition denied it a quorum.

        Requests in the first ``bound_s`` seconds are excluded: its lease may still be valid then.
        """
        return server in self.servers and self.since + bound_s < sent and received < self.until


@dataclass(frozen=True, slots=True)
class Crash:
    """The period from a replica's exit until it has restarted and regained a lease."""

    server: str
    since: float
    until: float


@dataclass(slots=True)
class History:
    """All acknowledgements and answers for one EID, and the partitions meanwhile."""

    acknowledged: list[Acknowledged] = field(default_factory=list)
    answered: list[Answered] = field(default_factory=list)
    cuts: list[Cut] = field(default_factory=list)
    crashes: list[Crash] = field(default_factory=list)

    def broken(self, staleness_s: float) -> list[str]:
        """Describe each violation of the freshness guarantees by the answers about this EID."""
        return [violation.text for violation in self.violations(staleness_s)]

    def violations(self, staleness_s: float) -> list[Violation]:
        """Return each violation of the freshness guarantees by the answers about this EID."""
        return [
            *self._stale_answers(staleness_s),
            *self._non_monotonic_answers(),
            *self._confirmed_without_quorum(staleness_s),
        ]

    def counts(self) -> dict[str, int]:
        """Count the answers and acknowledgements, so that a test can reject an empty history."""
        authoritative = [answer for answer in self.answered if answer.authoritative]
        in_cuts = [
            answer
            for answer in self.answered
            if any(
                cut.covers(answer.server, answer.sent, answer.received, 0.0) for cut in self.cuts
            )
        ]
        return {
            "registers": len({ack.number for ack in self.acknowledged}),
            "answers": len(self.answered),
            "authoritative": len(authoritative),
            "refreshes": sum(answer.refresh for answer in self.answered),
            "answers of servers that were cut off": len(in_cuts),
        }

    def _stale_answers(self, staleness_s: float) -> Iterator[Violation]:
        newest = _HighWaterMark(self.acknowledged)
        for answer in self.answered:
            if not answer.authoritative:
                continue
            bound = answer.sent if answer.refresh else answer.sent - staleness_s
            expected = newest.before(bound)
            if answer.number < expected:
                kind = "a refresh" if answer.refresh else "an answer"
                origin = f"{kind} of {answer.server} at {answer.sent:.3f}"
                yield Violation(f"{origin}: {answer.number}, not {expected}", answer.sent)

    def _non_monotonic_answers(self) -> Iterator[Violation]:
        """Find answers that are older than an earlier answer of the same server."""
        for server in {answer.server for answer in self.answered}:
            answers = [
                answer for answer in self.answered if answer.server == server and answer.number
            ]
            returned = _HighWaterMark(answers)
            for answer in answers:
                is_older = answer.number < returned.before(answer.sent)
                if is_older and (answer.authoritative or not self._is_restarting(answer)):
                    text = f"{server} went back to {answer.number} at {answer.sent:.3f}"
                    yield Violation(text, answer.sent)

    def _is_restarting(self, answer: Answered) -> bool:
        """Return whether an answer may come from a server that has had no lease since a crash.

        Such an answer may be older than those before the crash, because a server saves its commit
        index lazily, and learns of the last commits only from the leader.
        """
        return any(
            crash.server == answer.server
            and crash.since < answer.received
            and answer.sent < crash.until
            for crash in self.crashes
        )

    def _confirmed_without_quorum(self, bound_s: float) -> Iterator[Violation]:
        for cut in self.cuts:
            for answer in self.answered:
                is_cut_off = cut.covers(answer.server, answer.sent, answer.received, bound_s)
                if is_cut_off and answer.authoritative:
                    claim = f"sure of {answer.number} at {answer.sent:.3f}"
                    yield Violation(f"{answer.server} was cut off, and {claim}", answer.sent)
            for ack in self.acknowledged:
                if cut.covers(ack.server, ack.sent, ack.received, bound_s):
                    text = f"{ack.server} was cut off, and acknowledged {ack.number}"
                    yield Violation(text, ack.sent)


class _HighWaterMark:
    """Finds the highest registration number that any client had received before a given time."""

    def __init__(self, messages: Iterable[Acknowledged | Answered]) -> None:
        self._increases: list[tuple[float, int]] = [(float("-inf"), 0)]
        for message in sorted(messages, key=lambda message: message.received):
            if message.number > self._increases[-1][1]:
                self._increases.append((message.received, message.number))
        assert all(earlier <= later for (earlier, _), (later, _) in pairwise(self._increases))

    def before(self, time: float) -> int:
        _, number = self._increases[bisect_left(self._increases, (time, 0), lo=1) - 1]
        return number
