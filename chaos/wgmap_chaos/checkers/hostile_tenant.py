"""Checks that no tenant's attack crashes an API handler. ``progress`` checks service to others."""

from http import HTTPStatus

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History


def check(history: History) -> Result:
    """Check all attack bursts. An attack counts once a server has done the work that it targets.

    Only the second half of the run counts, to reveal a hostile tenant that a fault has silenced.
    """
    middle = (history.run.begun + history.declared_until) / 2
    served = {each.attack for each in history.volleys if not each.error and each.at > middle}
    violations = tuple(
        Violation(f"{volley.attack} got the status 500 at {volley.at:.3f}", volley.at)
        for volley in history.volleys
        if HTTPStatus.INTERNAL_SERVER_ERROR in volley.statuses
    )
    description = f"kinds of attack served in the second half, of {len(history.volleys)} volleys"
    return Result("hostile tenant", len(served), description, violations)
