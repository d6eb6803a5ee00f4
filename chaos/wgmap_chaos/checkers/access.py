"""No packet arrives at a port that no policy has allowed, nor at one that a policy has closed.

No fault excuses the former. A closing may take as long as a revocation.
"""

from collections.abc import Iterator
from math import inf

from wgmap_chaos.checkers.notifications import deadline_of
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Op, Outcome, PortProbes


def check(history: History) -> Result:
    """Check all probes. They count only on paths where some arrived while their port was open."""
    working = {probes.name for probes in history.ports if probes.is_toggled and probes.arrived}
    never_allowed = 0
    after_closing = 0
    violations: list[str] = []
    for probes in history.ports:
        periods = _closed_periods(history, probes.port) if probes.is_toggled else [(-inf, inf)]
        for since, until in periods:
            violations += _violations(probes, since, until)
            if probes.name not in working:
                continue
            count = sum(since < sent < until for sent in probes.sent)
            if probes.is_toggled:
                after_closing += count
            else:
                never_allowed += count
    allowed = sum(len(probes.arrived) for probes in history.ports if probes.is_toggled)
    description = f"forbidden packets ({after_closing} after a closing; {allowed} others arrived)"
    return Result("access rules", never_allowed + after_closing, description, tuple(violations))


def _closed_periods(history: History, port: int) -> Iterator[tuple[float, float]]:
    """Yield the periods from the deadline of a closing to the next attempt to open the port."""
    openings = [call.begun for call in history.of(Op.OPEN) if call.key == str(port)]
    for closing in history.of(Op.CLOSE, Outcome.OK):
        if closing.key == str(port):
            reopened = min((at for at in openings if at > closing.begun), default=inf)
            yield deadline_of(history, closing), reopened


def _violations(probes: PortProbes, since: float, until: float) -> Iterator[str]:
    """Find probes whose whole journey lies in a period; others may have waited in a queue."""
    forbidden = [sent for sent, arrived in probes.arrived if since < sent and arrived < until]
    if forbidden:
        state = f"closed since {since:.3f}" if probes.is_toggled else "never allowed"
        yield (
            f"{probes.name}: {len(forbidden)} arrived at port {probes.port} ({state}),"
            f" the first sent at {min(forbidden):.3f}"
        )
