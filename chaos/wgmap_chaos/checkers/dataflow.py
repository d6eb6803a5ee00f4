"""A direct flow loses nothing in a round whose faults disturb neither its ends nor its gateway.

This is invariant 4 of docs/architecture.md. It promises nothing for relayed flows, which only owe
``progress``.
"""

from collections.abc import Iterator

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.packets import PacketLog
from wgmap_chaos.history.records import FlowRole


def check(history: History) -> Result:
    """Check every direct flow, from the end of the warm-up."""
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
    """Yield the periods between the rounds that disturb a flow.

    Each ends with the last packet that arrived in it, because a fault also hits those in transit.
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
