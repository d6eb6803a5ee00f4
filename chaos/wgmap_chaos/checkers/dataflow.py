"""Established tunnels lose no packet while only the control plane is broken.

There are two exceptions. Rotating the data key of one end briefly loses the packets in transit, and
an agent that is down during a peer's rotation learns the new key only after its restart.
"""

import math
from collections.abc import Iterator, Sequence

from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Fault, Flow, Op, Outcome

KEY_SPREAD_S = 1.0  # from the end of a rotation until all peers have the new key
TRANSIT_S = 0.5  # a fault may drop the echo of a packet that was sent this long before


def check(history: History) -> Result:
    """Check every flow; losses during and shortly after a fault of the data plane are excused."""
    grace = history.run.data_grace_s
    excused = [
        (fault.begun - TRANSIT_S, fault.healed + grace) for fault in history.faults if fault.data
    ]
    violations = []
    for flow in history.flows:
        stale_keys = list(_stale_key_periods(history, flow))
        lost = [at for at in flow.lost if not _within(at, (*excused, *stale_keys))]
        rotations = _rotations(history, flow)
        for burst in _bursts(lost, 2 * flow.interval_s):
            gap = burst[-1] - burst[0] + flow.interval_s
            if gap > history.run.rotation_gap_s or not _within(burst[0], rotations):
                violations.append(
                    f"{flow.name}: {len(burst)} lost, {_describe(burst[0], history.faults)}"
                )
    control_faults = [fault for fault in history.faults if not fault.data]
    checked = sum(
        _sent_during(flow, fault, excused) for flow in history.flows for fault in control_faults
    )
    description = "packets sent while only the control plane was broken"
    return Result("data flows", checked, description, tuple(violations))


def _bursts(times: Sequence[float], max_gap_s: float) -> Iterator[list[float]]:
    """Group the send times of lost packets into bursts of consecutive losses."""
    burst: list[float] = []
    for at in sorted(times):
        if burst and at - burst[-1] > max_gap_s:
            yield burst
            burst = []
        burst.append(at)
    if burst:
        yield burst


def _rotations(history: History, flow: Flow) -> list[tuple[float, float]]:
    """Return the periods in which the key of one end of the flow may have been rotating."""
    return [
        (
            rotation.begun - TRANSIT_S,
            math.inf if rotation.ended is None else rotation.ended + KEY_SPREAD_S,
        )
        for rotation in history.of(Op.ROTATE, Outcome.OK, Outcome.UNKNOWN)
        if rotation.key in (flow.source, flow.target)
    ]


def _stale_key_periods(history: History, flow: Flow) -> Iterator[tuple[float, float]]:
    """Yield the periods in which one end had a new key while the other end's agent was down."""
    ends = flow.source, flow.target
    for rotation in history.of(Op.ROTATE, Outcome.OK, Outcome.UNKNOWN):
        for fault in history.faults:
            is_other = rotation.key in ends and {*fault.targets} & {*ends} - {rotation.key}
            is_over = rotation.ended is not None and rotation.ended + KEY_SPREAD_S < fault.begun
            if (
                is_other
                and "agent" in fault.roles
                and not is_over
                and rotation.begun < fault.healed
            ):
                yield rotation.begun - TRANSIT_S, fault.healed


def _within(at: float, spans: Sequence[tuple[float, float]]) -> bool:
    return any(since <= at <= until for since, until in spans)


def _sent_during(flow: Flow, fault: Fault, excused: Sequence[tuple[float, float]]) -> int:
    since = max(flow.begun, fault.begun)
    until = min(flow.ended, fault.healed)
    if until <= since or _within(since, excused):
        return 0
    return int((until - since) / flow.interval_s)


def _describe(at: float, faults: Sequence[Fault]) -> str:
    during = [fault.name for fault in faults if fault.begun <= at <= fault.healed]
    return f"the first at {at:.3f}, during {', '.join(during) or 'no fault at all'}"
