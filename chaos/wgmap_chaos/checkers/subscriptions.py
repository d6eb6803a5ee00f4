"""Checks that all hosts of a fleet are subscribed again after each heal, within the agent's timers.

A restarted responder has lost its subscriptions, and announces that. An idle host that misses the
announcement finds out at its next check, later than the timeout of all other progress.
"""

from wgmap_agent.core.control.subscriptions import RETRY_S, SPREAD_S
from wgmap_agent.core.settings import Settings
from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History

# Of three servers one may be down, and lose its turn. A lookup that the check causes waits for its
# random time, and may have to be repeated once.
BOUND_S = 2 / 3 * Settings().renew_s + SPREAD_S + RETRY_S


def all_subscribed_after_s(history: History, since: float) -> float | None:
    """Return the seconds until the first sample in which all hosts count; None if there is none."""
    complete = (each.time for each in history.subscribed if each.subscribed == each.hosts > 0)
    return next((time - since for time in complete if time >= since), None)


def check(history: History) -> Result:
    """Check each recovery of a run with a fleet. One that was not observed for long is left out."""
    recoveries = [stage for stage in history.stages if not stage.is_hold and history.run.fleet]
    checked = 0
    violations = []
    for stage in recoveries:
        limit = stage.begun + BOUND_S
        after_s = all_subscribed_after_s(history, stage.begun)
        if after_s is not None and after_s <= BOUND_S:
            checked += stage.round > 0
        elif late := next((each for each in history.subscribed if each.time > limit), None):
            text = f"not all of {late.hosts} hosts were subscribed within {BOUND_S:.0f} s"
            violations.append(Violation(f"{text}; then {late.subscribed} were", stage.due))
    description = f"rounds after which all hosts were subscribed within {BOUND_S:.0f} s"
    return Result("subscriptions", checked, description, tuple(violations))
