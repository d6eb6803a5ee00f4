"""Authoritative answers are within the staleness bound, and refreshes are never stale."""

from collections import defaultdict

from wgmap_chaos.checkers import freshness
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Call, Op, Outcome


def check(history: History) -> Result:
    """Check each EID by ``freshness``."""
    by_eid: dict[str, freshness.History] = defaultdict(freshness.History)
    revoked_at = _revocations(history)
    owners: dict[str, str] = {}
    for call in history.of(Op.REGISTER, Outcome.OK):
        owners[call.key] = call.who
        by_eid[call.key].acknowledged.append(
            freshness.Acknowledged(
                call.result or 0, call.server or "", call.begun, call.ended or call.begun
            )
        )
    count = 0
    for call in (*history.of(Op.LOOKUP, Outcome.OK), *history.of(Op.REFRESH, Outcome.OK)):
        until = revoked_at.get(owners.get(call.key, ""), float("inf"))
        if call.authoritative and (call.ended or call.begun) < until:
            by_eid[call.key].answered.append(_answered(call))
            count += 1
    bound = history.run.staleness_s
    violations = [
        f"{eid}: {text}" for eid, answers in by_eid.items() for text in answers.broken(bound)
    ]
    return Result("staleness", count, "authoritative answers", tuple(violations))


def _revocations(history: History) -> dict[str, float]:
    """Return when each peer's revocation was requested; another checker covers later answers."""
    return {call.key: call.begun for call in reversed(history.of(Op.REVOKE))}


def _answered(call: Call) -> freshness.Answered:
    return freshness.Answered(
        call.result or 0,
        call.server or "",
        call.begun,
        call.ended or call.begun,
        authoritative=True,
        refresh=call.op is Op.REFRESH,
    )
