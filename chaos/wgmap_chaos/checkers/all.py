"""The table of all checkers."""

from dataclasses import replace

from wgmap_chaos.checkers import (
    access,
    agreement,
    dataflow,
    deadlines,
    durability,
    events,
    health,
    hostile,
    hostile_tenant,
    hybrid_sessions,
    mapping,
    names,
    preshared_keys,
    progress,
    revocation,
    staleness,
    subscriptions,
    tenants,
    usage,
)
from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History

SAFETY = {
    "linearizability": mapping,
    "durability": durability,
    "agreement": agreement,
    "revocation": revocation,
    "staleness": staleness,
    "data flows": dataflow,
    "preshared keys": preshared_keys,
    "hybrid sessions": hybrid_sessions,
    "access rules": access,
    "deadlines": deadlines,
    "hostile peers": hostile,
    "hostile tenant": hostile_tenant,
    "tenants": tenants,
    "names": names,
    "events": events,
    "usage": usage,
    "health": health,
}
NAMES = (*SAFETY, *progress.CHECKERS, "subscriptions")


def check(history: History) -> list[Result]:
    """Run all checkers, and omit those that checked nothing unless the scenario requires them.

    Raises ValueError if the history has no header.
    """
    minimums = history.run.minimums
    results = [checker.check(history) for checker in SAFETY.values()]
    results += progress.check(history)
    results.append(subscriptions.check(history))
    judged = [
        replace(result, minimum=minimums.get(result.checker, 1))
        for result in results
        if result.checked or result.violations or result.checker in minimums
    ]
    return [*judged, _completion(history)]


def _completion(history: History) -> Result:
    """Check that the chaos run reached its end; a wait that timed out counts as a violation."""
    stuck = (Violation(abort.error, abort.at) for abort in history.aborts if abort.is_stuck)
    played = len({fault.round for fault in history.faults})
    description = f"servers told their final state, after {played} rounds"
    checked = 0 if history.aborts else len(history.finals)
    return Result("completion", checked, description, tuple(stuck), history.run.servers)
