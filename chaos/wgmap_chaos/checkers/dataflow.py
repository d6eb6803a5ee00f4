"""Checks that a direct flow loses no packet unless a fault hits its hosts or its gateway.

This is invariant 4 of docs/internals/architecture.md. It does not cover relayed flows, which need
only satisfy ``progress``.
"""

from collections.abc import Iterator

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.packets import PacketLog
from wgmap_chaos.history.records import FlowRole


def check(history: History) -> Result:
    """Check every direct flow for packet loss, from the end of the warm-up."""
    checked = 0
    violations = []
    for name, log in history.flows.items():
        if log.flow.role is not FlowRole.DATA or log.flow.is_relayed:
            continue
        for since, until in _undisturbed_periods(history, log):
            checked += len(log.between(since, until))
            for burst in log.bursts(since, until):
                text = f"{name}: {len(burst)} lost, the first sent at {burst[0]:.3f}"
                violations.append(Violation(text, burst[0]))
    description = "packets of flows that no fault of their round disturbed"
    return Result("data flows", checked, description, tuple(violations))


def _undisturbed_periods(history: History, log: PacketLog) -> Iterator[tuple[float, float]]:
    """Yield the periods in which no fault was allowed to cost a test flow any packets.

    Each ends with the last packet that arrived before the next such fault, because a fault also
    hits the packets in transit.
    """
    if not history.rounds:
        return
    warm_up, *rounds = history.rounds
    since = warm_up.ended
    for played in rounds:
        effects = history.effects_of(played.number)
        if any(effect.data and log.flow.touches(effect.targets) for effect in effects):
            yield since, log.last_passed(played.begun)
            since = played.ended
    yield since, log.last_passed(history.declared_until)
