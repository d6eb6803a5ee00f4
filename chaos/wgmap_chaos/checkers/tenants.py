"""No answer or notification shows a client the key of another tenant's client.

All tenants have the same addresses, and some lookups name another tenant.
"""

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Op, Outcome


def check(history: History) -> Result:
    """Check that no server showed a client the key of another tenant's client.

    The result counts the cross-tenant lookups for EIDs that do resolve in their own tenant.
    """
    visible = {call.key for call in history.of(Op.LOOKUP, Outcome.OK) if call.result}
    checked = sum(call.key in visible for call in history.of(Op.TRESPASS))
    violations = tuple(
        Violation(f"{call.server} showed {call.who} another tenant's {call.key}", call.ended)
        for call in history.calls
        if call.is_foreign
    )
    return Result("tenants", checked, "lookups in another tenant", violations)
