"""Checks that a reader of the event feed gets each event once and in order, across servers."""

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Op, Outcome

EVENT_OF = {Op.ENROL: "enrolled", Op.REVOKE: "revoked"}


def check(history: History) -> Result:
    """Check the events' order, and that each change acknowledged before the last read has one."""
    reads = history.feed_reads
    seen = Counter((kind, subject) for read in reads for _, kind, subject in read.events)
    expected = [
        (kind, call.key, call.ended)
        for op, kind in EVENT_OF.items()
        for call in history.of(op, Outcome.OK)
        if reads and call.ended is not None and call.ended < reads[-1].begun
    ]
    violations = list(_flaws_of_sequence(history))
    for kind, subject, at in expected:
        if (count := seen[kind, subject]) != 1:
            text = f"{subject} was {kind} once, but {count} times in the feed"
            violations.append(Violation(text, at))
    description = f"acknowledged changes among {seen.total()} events"
    return Result("events", len(expected), description, tuple(violations))


def _flaws_of_sequence(history: History) -> Iterator[Violation]:
    reads = history.feed_reads
    for read in reads:
        if read.error:
            yield Violation(f"{read.server} refused to continue: {read.error}", read.begun)
    numbers = ((number, read.begun) for read in reads for number, _, _ in read.events)
    for (before, _), (after, at) in pairwise(numbers):
        if after != before + 1:
            yield Violation(f"event {after} came after event {before}", at)
