"""At the end every server has each acknowledged write, and no write that was reported as failed."""

from collections.abc import Iterator

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Call, Final, Op, Outcome


def check(history: History) -> Result:
    """Check the servers' final state against all registrations, enrolments and revocations."""
    writes = (Op.REGISTER, Op.ENROL, Op.REVOKE)
    acknowledged = sum(len(history.of(op, Outcome.OK)) for op in writes)
    rejected = _rejected_peers(history)
    violations: list[Violation] = []
    for final in history.finals:
        violations += _lost_writes(history, final)
        violations += _never_registered(history, final)
        for name in sorted(rejected.keys() & final.peers.keys()):
            text = f"{final.server}: {name} is there, but was reported as not applied"
            violations.append(Violation(text, rejected[name]))
    description = (
        f"acknowledgements and {len(rejected)} rejections, on {len(history.finals)} servers"
    )
    return Result(
        "durability", acknowledged if history.finals else 0, description, tuple(violations)
    )


def _rejected_peers(history: History) -> dict[str, float]:
    """Return the peers for which every attempt at enrolment certainly failed, with a time."""
    possible = {call.key for call in history.of(Op.ENROL, Outcome.OK, Outcome.UNKNOWN)}
    return {call.key: call.begun for call in history.of(Op.ENROL) if call.key not in possible}


def _lost_writes(history: History, final: Final) -> Iterator[Violation]:
    for call in history.of(Op.ENROL, Outcome.OK):
        if call.key not in final.peers:
            text = f"{call.key}, enrolled at {_ended(call)}, is not there"
            yield Violation(f"{final.server}: {text}", call.ended)
    for call in history.of(Op.REVOKE, Outcome.OK):
        if not final.peers.get(call.key):
            text = f"{call.key}, revoked at {_ended(call)}, is not revoked"
            yield Violation(f"{final.server}: {text}", call.ended)
    for eid, call in newest(history).items():
        number = final.numbers.get(eid)
        if number is not None and number < (call.result or 0):
            text = f"{eid} has {number}, and {call.result} was acknowledged at {_ended(call)}"
            yield Violation(f"{final.server}: {text}", call.ended)


def newest(history: History) -> dict[str, Call]:
    """Return the latest acknowledged registration of each EID whose peer was not revoked."""
    revoked = {call.key for call in history.of(Op.REVOKE)}
    highest: dict[str, Call] = {}
    for call in history.of(Op.REGISTER, Outcome.OK):
        known = highest.get(call.key)
        if call.who not in revoked and (known is None or (known.result or 0) < (call.result or 0)):
            highest[call.key] = call
    return highest


def _never_registered(history: History, final: Final) -> Iterator[Violation]:
    requested = {(call.key, call.value) for call in history.of(Op.REGISTER)}
    for eid, number in final.numbers.items():
        if number and (eid, number) not in requested:
            yield Violation(f"{final.server}: {eid} has {number}, which nobody registered")


def _ended(call: Call) -> str:
    return f"{call.ended:.3f}" if call.ended is not None else "?"
