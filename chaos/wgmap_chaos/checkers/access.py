"""Checks that no packet is forwarded unless the access rules allow it.

No packet reaches a port that no policy has allowed. Once a closed port or a revoked device was seen
blocked, no packet arrives until access is granted again. ``progress`` requires that it is seen
blocked.
"""

from collections.abc import Iterator
from math import inf

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.packets import PacketLog
from wgmap_chaos.history.records import Flow, FlowRole, Op, Outcome


def check(history: History) -> Result:
    """Check each flow that can be denied, if its witness (an allowed flow) shows a working path."""
    checked = 0
    violations = []
    for name, log in history.flows.items():
        witness = history.flows.get(log.flow.witness)
        if witness is None:
            continue
        for since, until in _closed_periods(history, log, witness):
            checked += len(log.between(since, until)) if witness.arrived else 0
            if passed := log.passed(since, until):
                state = "never allowed" if since == -inf else f"seen closed at {since:.3f}"
                text = f"{name} ({state}): {len(passed)} arrived, the first sent at {passed[0]:.3f}"
                violations.append(Violation(text, passed[0]))
    return Result("access rules", checked, "forbidden packets", tuple(violations))


def closings(history: History, flow: Flow) -> Iterator[tuple[float, float]]:
    """Yield each period in which a test flow must be blocked, as (start, end).

    It starts when a port's closing or a device's revocation is acknowledged, and ends with the
    next attempt to allow the flow.
    """
    if flow.role is FlowRole.TOGGLED:
        openings = [call.begun for call in history.of(Op.OPEN)]
        for closing in history.of(Op.CLOSE, Outcome.OK):
            reopened = next((at for at in openings if at > closing.begun), inf)
            yield closing.ended or inf, reopened
    for fault in history.faults:
        if fault.effect.revokes_device and flow.touches(fault.effect.targets):
            yield fault.effective, history.healing_of(fault)


def _closed_periods(
    history: History, log: PacketLog, witness: PacketLog
) -> Iterator[tuple[float, float]]:
    if log.flow.role is FlowRole.FORBIDDEN:
        yield -inf, inf
    for closed, reopened in closings(history, log.flow):
        # An opening is recorded at its end, so a history that breaks off may lack the last one.
        period = closed, min(reopened, history.declared_until)
        for since, until in _split_at_rewinds(history, log.flow, *period):
            if (seen_at := log.closed_since(witness, since, until)) is not None:
                yield seen_at, until


def _split_at_rewinds(
    history: History, flow: Flow, since: float, until: float
) -> Iterator[tuple[float, float]]:
    """Yield the parts of a period, split wherever a host that filters the flow gets an old disk.

    The restored disk has old access rules, so the host may forward blocked packets again.
    """
    filters = {flow.target, *flow.gateways}
    for fault in history.faults:
        is_rewound = fault.effect.rewinds_disk and filters & {*fault.effect.targets}
        if is_rewound and since < fault.effective and fault.begun < until:
            yield since, fault.begun
            since = fault.effective
    yield since, until
