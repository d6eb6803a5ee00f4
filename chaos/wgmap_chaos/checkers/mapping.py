"""Checks that the registrations and refreshes (strongly consistent lookups) are linearizable.

Each EID is checked separately. Its state is the sequence number (nonce) of the current
registration; lookups show 0 before the first one, and for ever after a revocation. Registrations
take effect in the order of their numbers through any server: an older one changes nothing, and is
answered with the current number.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from wgmap_chaos.checkers.linearizable import Operation, find_violation
from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Call, Op, Outcome

REVOKED = 1 << 64  # above every nonce, because no registration follows a revocation


class Asked(NamedTuple):
    """The input of a registration, lookup or revocation, for the linearizability checker."""

    op: Op
    key: str
    value: int = 0


class Mapping:
    """The sequential specification of one EID's mapping, for the linearizability checker."""

    initial = 0

    def step(self, state: int, asked: Asked, answered: int | None) -> tuple[bool, int]:
        """Return whether a call on the EID may get this answer, and the model's state after it.

        ``answered`` is the registration's sequence number in the answer, or None if none came.
        """
        if asked.op is Op.REVOKE:
            return True, REVOKED
        if asked.op is Op.REGISTER:
            if state == REVOKED:
                return answered is None, state
            after = max(state, asked.value)
            return answered in (None, after), after
        return answered in (None, 0 if state == REVOKED else state), state


def check(history: History) -> Result:
    """Check that the calls on each registered EID are linearizable."""
    by_eid: dict[str, list[Operation[Asked, int]]] = defaultdict(list)
    for operation in _operations(history):
        by_eid[operation.input.key].append(operation)
    violations = tuple(
        Violation(f"{eid}: no order explains {_describe(culprit)}", culprit.ended)
        for eid, operations in by_eid.items()
        if (culprit := find_violation(Mapping(), operations))
    )
    description = f"registers and refreshes of {len(by_eid)} EIDs"
    return Result("linearizability", sum(map(len, by_eid.values())), description, violations)


def _operations(history: History) -> Iterator[Operation[Asked, int]]:
    eids: dict[str, set[str]] = defaultdict(set)  # of each client
    for call in history.calls:
        if call.op is Op.REGISTER and call.outcome is not Outcome.FAIL:
            eids[call.who].add(call.key)
            yield from _register(call)
        elif call.op is Op.REFRESH and call.outcome is Outcome.OK:
            yield _operation(call, Asked(call.op, call.key))
    for call in history.of(Op.REVOKE, Outcome.OK, Outcome.UNKNOWN):
        for eid in sorted(eids[call.key]):
            yield _operation(call, Asked(call.op, eid))


def _register(call: Call) -> Iterator[Operation[Asked, int]]:
    """Convert a recorded registration into operations for the linearizability checker.

    It yields a write, and also a read if the answer shows a later registration. The request was
    retransmitted in that case: one copy may have taken effect, while the answer belongs to another
    copy that arrived after the later registration.
    """
    operation = _operation(call, Asked(call.op, call.key, call.value or 0))
    if operation.output is None or operation.output <= operation.input.value:
        yield operation
        return
    yield replace(operation, output=None)
    yield replace(operation, input=Asked(Op.REFRESH, call.key))


def _operation(call: Call, asked: Asked) -> Operation[Asked, int]:
    ended = call.ended if call.outcome is Outcome.OK else None
    return Operation(asked, call.result, call.begun, ended)


def _describe(culprit: Operation[Asked, int]) -> str:
    asked = culprit.input
    value = f" {asked.value}" if asked.op is Op.REGISTER else ""
    return f"the {asked.op}{value} at {culprit.begun:.3f} answered with {culprit.output}"
