"""After a revocation is acknowledged, no server confirms the peer's key any more."""

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Op, Outcome


def check(history: History) -> Result:
    """Check that no server confirms a revoked peer's key or accepts its registration."""
    acknowledged = {
        call.key: call.ended for call in history.of(Op.REVOKE, Outcome.OK) if call.ended is not None
    }
    violations: list[Violation] = []
    owners: dict[str, str] = {}
    for call in history.of(Op.REGISTER):
        owners[call.key] = call.who
        since = acknowledged.get(call.who)
        if since is not None and call.begun > since and call.outcome is Outcome.OK:
            text = f"{call.server} took a registration of {call.who} at {call.begun:.3f}"
            violations.append(Violation(text, call.ended))
    checked = 0
    for call in (*history.of(Op.LOOKUP, Outcome.OK), *history.of(Op.REFRESH, Outcome.OK)):
        since = acknowledged.get(owners.get(call.key, ""))
        if since is None or call.begun <= since:
            continue
        checked += 1
        if call.authoritative and call.result:
            late = call.begun - since
            text = f"{call.server} confirmed {call.key} {late:.3f} s after its revocation"
            violations.append(Violation(text, call.ended))
    description = f"answers about {len(acknowledged)} revoked peers"
    return Result("revocation", checked, description, tuple(violations))
