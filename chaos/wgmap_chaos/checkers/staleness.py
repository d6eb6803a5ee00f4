"""Checks that answers are within the staleness bound, and never go back to an older mapping."""

from collections import defaultdict
from math import inf

from wgmap_chaos.checkers import freshness
from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Call, Op, Outcome

ANSWERED = (Op.LOOKUP, Op.REFRESH, Op.CHECK)


def check(history: History) -> Result:
    """Check the answers about each EID against the staleness bound."""
    cuts = [
        freshness.Cut(frozenset(fault.effect.minority), fault.effective, healing)
        for fault in history.faults
        if fault.effect.minority and (healing := history.healing_of(fault)) < inf
    ]
    crashes = [
        freshness.Crash(server, played.begun, played.ended)
        for played in history.rounds
        for effect in history.effects_of(played.number)
        for server in effect.targets
        if "replica" in effect.roles
    ]
    if history.aborts:
        crashes += (
            freshness.Crash(server, history.declared_until, inf)
            for server in history.run.server_names
        )
    by_eid = defaultdict[str, freshness.History](
        lambda: freshness.History(cuts=cuts, crashes=crashes)
    )
    revoked_at = _revocations(history)
    owners = {call.key: call.who for call in history.of(Op.REGISTER)}
    for call in history.of(Op.REGISTER, Outcome.OK):
        by_eid[call.key].acknowledged.append(
            freshness.Acknowledged(
                call.result or 0, call.server or "", call.begun, call.ended or call.begun
            )
        )
    count = 0
    for call in (call for op in ANSWERED for call in history.of(op, Outcome.OK)):
        if (call.ended or call.begun) < revoked_at.get(owners.get(call.key, ""), inf):
            by_eid[call.key].answered.append(_answered(call))
            count += 1
    violations = tuple(
        Violation(f"{eid}: {text}", at)
        for eid, answers in by_eid.items()
        for text, at in answers.violations(history.run.staleness_s)
    )
    return Result("staleness", count, "answers", violations)


def _revocations(history: History) -> dict[str, float]:
    """Return the time at which each peer's revocation was first requested, by peer name."""
    return {call.key: call.begun for call in reversed(history.of(Op.REVOKE))}


def _answered(call: Call) -> freshness.Answered:
    return freshness.Answered(
        call.result or 0,
        call.server or f"{call.who}'s check",  # It goes to all servers.
        call.begun,
        call.ended or call.begun,
        authoritative=bool(call.authoritative),
        refresh=call.op is Op.REFRESH,
    )
