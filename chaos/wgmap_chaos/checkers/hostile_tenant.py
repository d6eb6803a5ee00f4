"""No attack of a tenant breaks a handler. ``progress`` demands that the others are served."""

from http import HTTPStatus

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History


def check(history: History) -> Result:
    """Check all volleys. A kind of attack counts once a server has done the work that it aims at.

    Only the second half of the run counts, so that a tenant whom a fault has silenced shows.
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
