"""Records clients' requests and answers, and compares them with the commands that took effect.

Each command that takes effect leaves one row in the audit trail. The trail thus gives the order of
effects, and the checks need no search for a linearization. Time is a counter of events.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto


class Kind(Enum):
    NOTE = auto()  # is never refused, and takes effect again if it is repeated
    CREATE = auto()  # is refused if its token exists
    REVOKE = auto()  # is refused unless its token exists
    READ = auto()  # a read barrier, and then a look at the server's own trail


class Answer(Enum):
    DONE = auto()
    REFUSED = auto()
    NOT_APPLIED = auto()
    UNKNOWN = auto()


@dataclass
class Operation:
    """A command or a read. If its server stops first, it never ends, and its answer is unknown."""

    number: int
    process: str  # the server, and which of its starts
    kind: Kind
    token: str
    began: int
    ended: float = math.inf
    answer: Answer = Answer.UNKNOWN
    seen: int = 0  # the length of the trail on its server when it ended

    def is_allowed(self, tokens: frozenset[str]) -> bool:
        """Return whether the rules accept this command while exactly these tokens exist."""
        if self.kind is Kind.CREATE:
            return self.token not in tokens
        return self.kind is Kind.NOTE or self.token in tokens


class History:
    """All operations, in the order of their beginning. An operation's number is its position."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.answers = Counter[Answer]()  # of commands only
        self._clock = itertools.count(1)

    def begin(self, process: str, kind: Kind, token: str = "") -> Operation:
        operation = Operation(len(self.operations), process, kind, token, next(self._clock))
        self.operations.append(operation)
        return operation

    def end(self, operation: Operation, answer: Answer, seen: int) -> None:
        operation.ended = next(self._clock)
        operation.answer = answer
        operation.seen = seen
        if operation.kind is not Kind.READ:
            self.answers[answer] += 1

    def violations(self, trail: Sequence[int]) -> dict[str, Operation]:
        """Return each broken promise, with the first operation that shows it.

        ``trail`` has the numbers of the commands that took effect, in that order.
        """
        effects = [self.operations[number] for number in trail]
        found: dict[str, Operation] = {}
        for check in (_check_answers, _check_order, _check_conditions, _check_reads):
            for violation, operation in check(self.operations, effects):
                found.setdefault(violation, operation)
        return found


Operations = Sequence[Operation]
Violations = Iterator[tuple[str, Operation]]


def _check_answers(operations: Operations, effects: Operations) -> Violations:
    """Check that a command took effect at most once, and as its client was told."""
    counts = Counter(effect.number for effect in effects)
    for command in (each for each in operations if each.kind is not Kind.READ):
        count = counts[command.number]
        if count > 1:
            yield "applied twice", command
        if command.answer is Answer.DONE and not count:
            yield "acknowledged and lost", command
        if command.answer in (Answer.REFUSED, Answer.NOT_APPLIED) and count:
            yield "refused, yet applied", command


def _check_order(_operations: Operations, effects: Operations) -> Violations:
    """Check that no command took effect after one that began when it had ended.

    If its answer is unknown, that is promised only among the commands of one process (ADR 36).
    """
    latest = dict[str, int]()  # by process, the latest beginning of a command that took effect
    for command in effects:
        own_latest = latest.get(command.process, 0)
        if command.answer is Answer.DONE and command.ended < max(latest.values(), default=0):
            yield "acknowledged, and applied after a later command", command
        if command.answer is Answer.UNKNOWN and command.ended < own_latest:
            yield "given up, and applied after a later command of its server", command
        latest[command.process] = max(own_latest, command.began)


def _check_conditions(operations: Operations, effects: Operations) -> Violations:
    """Check each effect and each refusal against a model: the set of tokens."""
    states = [frozenset[str]()]  # by the length of the trail
    for command in effects:
        tokens = states[-1]
        if not command.is_allowed(tokens):
            yield "applied against its condition", command
        if command.kind is Kind.CREATE:
            tokens |= {command.token}
        elif command.kind is Kind.REVOKE:
            tokens -= {command.token}
        states.append(tokens)
    for command in (each for each in operations if each.answer is Answer.REFUSED):
        later = (at for at, effect in enumerate(effects) if effect.began > command.ended)
        meanwhile = states[_acknowledged_before(command, effects) : next(later, len(effects)) + 1]
        if all(map(command.is_allowed, meanwhile)):
            yield "refused on a stale state", command


def _check_reads(operations: Operations, effects: Operations) -> Violations:
    """Check that a server has all acknowledged commands after a read, and its own at its answer."""
    for read in (each for each in operations if each.kind is Kind.READ):
        if read.answer is Answer.DONE and read.seen < _acknowledged_before(read, effects):
            yield "a read misses an acknowledged command", read
    for length, command in enumerate(effects, 1):
        if command.answer is Answer.DONE and command.seen < length:
            yield "acknowledged before its server had it", command


def _acknowledged_before(operation: Operation, effects: Operations) -> int:
    """Return the trail's length up to the last command acknowledged before an operation began."""
    for length in range(len(effects), 0, -1):
        effect = effects[length - 1]
        if effect.answer is Answer.DONE and effect.ended < operation.began:
            return length
    return 0
