"""Checks that no request of the hostile tenant crashes an API handler (HTTP status 500).

The checker ``progress`` verifies that the other tenants are still served.
"""

from http import HTTPStatus

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History


def check(history: History) -> Result:
    """Report each burst of the hostile tenant's requests that got the HTTP status 500.

    The result also counts the kinds of attack that a server processed in the second half of the
    run. A low count reveals that a fault has stopped the attacks.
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
