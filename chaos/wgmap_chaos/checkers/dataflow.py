"""Established tunnels lose no packet while only the control plane is broken.

These are the exceptions. Rotating the data key of one end briefly loses the packets in transit.
An agent that is down during a peer's rotation learns the new key only after its restart. An agent
that is killed just after a rotation loses the packets that it holds for the new session. And a
relayed tunnel passes through a server, so faults of servers are faults of its data plane.
"""

import math
from collections.abc import Iterator, Sequence
from typing import TypeAlias

from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import RECOVERY_S, History
from wgmap_chaos.history.records import Fault, Flow, Op, Outcome, Run

KEY_SPREAD_S = 1.0  # from the end of a rotation until all peers have the new key
TRANSIT_S = 0.5  # a fault may drop the echo of a packet that was sent this long before
SERVER_PREFIX = "ms"  # of their names
Period: TypeAlias = tuple[float, float]


def check(history: History) -> Result:
    """Check every flow; losses during and shortly after a fault of its data plane are excused."""
    checked = 0
    violations = []
    for flow in history.flows:
        excused = [
            (fault.begun - TRANSIT_S, recovery_deadline(history, fault, flow.lost))
            for fault in history.faults
            if _disturbs(fault, flow)
        ]
        periods = (*excused, *_stale_key_periods(history, flow), *_queued_periods(history, flow))
        lost = [at for at in flow.lost if not _within(at, periods)]
        rotations = _rotations(history, flow)
        for burst in bursts(lost, flow.interval_s):
            gap = burst[-1] - burst[0] + flow.interval_s
            if gap > history.run.rotation_gap_s or not _within(burst[0], rotations):
                violations.append(
                    f"{flow.name}: {len(burst)} lost, {_describe(burst[0], history.faults)}"
                )
        control_faults = (fault for fault in history.faults if not _disturbs(fault, flow))
        checked += sum(_sent_during(flow, fault, excused) for fault in control_faults)
    description = "packets sent while only the control plane was broken"
    return Result("data flows", checked, description, tuple(violations))


def recovery_deadline(history: History, fault: Fault, lost: Sequence[float] = ()) -> float:
    """Return when the effects of a fault of the data plane must be over.

    Moves, failovers and devices that connect again need a quorum. So the grace period starts anew
    after an outage that came together with the fault, or that found a flow not yet recovered.
    ``lost`` has the send times of that flow's lost packets.
    """
    grace_s = history.run.data_grace_s
    deadline = fault.healed + grace_s
    outages = (other for other in history.faults if other.is_outage)
    for outage in sorted(outages, key=lambda outage: outage.begun):
        if not (fault.begun < outage.healed and outage.begun < deadline):
            continue
        # Later losses may be the outage's own doing.
        before = [(outage.begun - 2 * TRANSIT_S, outage.begun - TRANSIT_S)]
        if outage.begun < fault.healed or any(_within(at, before) for at in lost):
            deadline = max(deadline, outage.healed + grace_s)
    return deadline


def bursts(lost: Sequence[float], interval_s: float) -> Iterator[list[float]]:
    """Group the send times of a flow's lost packets into bursts of consecutive losses."""
    burst: list[float] = []
    for at in sorted(lost):
        if burst and at - burst[-1] > 2 * interval_s:
            yield burst
            burst = []
        burst.append(at)
    if burst:
        yield burst


def _disturbs(fault: Fault, flow: Flow) -> bool:
    hits_server = any(name.startswith(SERVER_PREFIX) for name in fault.targets)
    is_suspended = fault.suspends_tenant and flow.source in fault.targets
    return fault.data or is_suspended or (flow.is_relayed and hits_server)


def _other_ends(run: Run, flow: Flow, agent: str) -> set[str]:
    """Return the agents whose tunnel with this one may carry a flow. Gateways stand for devices."""
    sources, targets = (
        set(run.gateways) if end in run.devices else {end} for end in (flow.source, flow.target)
    )
    if sources == targets:  # It stays inside the gateway.
        return set()
    if agent in sources:
        return targets
    return sources if agent in targets else set()


def _rotations(history: History, flow: Flow) -> list[Period]:
    """Return the periods in which one end of the flow's tunnel may have been rotating its key."""
    return [
        (
            rotation.begun - TRANSIT_S,
            math.inf if rotation.ended is None else rotation.ended + KEY_SPREAD_S,
        )
        for rotation in history.of(Op.ROTATE, Outcome.OK, Outcome.UNKNOWN)
        if _other_ends(history.run, flow, rotation.key)
    ]


def _stale_key_periods(history: History, flow: Flow) -> Iterator[Period]:
    """Yield the periods in which one end had a new key while the other end's agent was down."""
    for rotation in history.of(Op.ROTATE, Outcome.OK, Outcome.UNKNOWN):
        other_ends = _other_ends(history.run, flow, rotation.key)
        for fault in history.faults:
            is_down = "agent" in fault.roles and other_ends & {*fault.targets}
            is_over = rotation.ended is not None and rotation.ended + KEY_SPREAD_S < fault.begun
            if is_down and not is_over and rotation.begun < fault.healed:
                yield rotation.begun - TRANSIT_S, fault.healed


def _queued_periods(history: History, flow: Flow) -> Iterator[Period]:
    """Yield the periods from a rotation until one end's agent is killed, if that follows soon."""
    for fault in history.faults:
        hits_end = any(_other_ends(history.run, flow, name) for name in fault.targets)
        if "agent" in fault.roles and hits_end:
            earliest = fault.begun - RECOVERY_S
            for since, until in _rotations(history, flow):
                if since < fault.begun and earliest < until < math.inf:
                    yield max(since, earliest), fault.begun


def _within(at: float, spans: Sequence[Period]) -> bool:
    return any(since <= at <= until for since, until in spans)


def _sent_during(flow: Flow, fault: Fault, excused: Sequence[Period]) -> int:
    since = max(flow.begun, fault.begun)
    until = min(flow.ended, fault.healed)
    if until <= since or _within(since, excused):
        return 0
    return int((until - since) / flow.interval_s)


def _describe(at: float, faults: Sequence[Fault]) -> str:
    during = [fault.name for fault in faults if fault.begun <= at <= fault.healed]
    return f"the first at {at:.3f}, during {', '.join(during) or 'no fault at all'}"
