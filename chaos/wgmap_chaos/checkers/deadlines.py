"""No packet from or to a device passes after its deadline, whatever the faults."""

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History

SLACK_S = 2.0  # A server whose own clock is wrong has the others' time only to a second or so.


def check(history: History) -> Result:
    """Judge the packets sent after each deadline. They count only if earlier ones have passed."""
    checked = 0
    violations = []
    for unlock in history.unlocks:
        limit = unlock.deadline + SLACK_S
        checked += sum(sent > limit for sent in unlock.sent) if unlock.passed else 0
        if (last := max(unlock.passed, default=limit)) > limit:
            late_s = last - unlock.deadline
            text = f"a packet of {unlock.device} passed {late_s:.3f} s after its deadline"
            violations.append(Violation(text, last))
    description = f"packets after the deadlines of {len(history.unlocks)} unlocks"
    return Result("deadlines", checked, description, tuple(violations))
