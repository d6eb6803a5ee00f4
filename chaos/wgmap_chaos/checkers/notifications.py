"""A client that looked up a mapping is notified of its changes.

This is checked only if no fault hit a server between the lookup and the deadline: subscriptions die
with their responder, and simulated clients, unlike agents, do not renew them.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator

from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Call, Op, Outcome

BEFORE_S = 1.0  # a fault may have effects this long before its recorded start
AFTER_S = 10.0  # tunnels and leases need this long to recover after a heal


def check(history: History) -> Result:
    """Check every change in a calm period, for each client that subscribed in the same period."""
    notified = _Notified(history.of(Op.NOTIFIED))
    lookups: dict[str, list[Call]] = defaultdict(list)
    for call in history.of(Op.LOOKUP, Outcome.OK):
        if call.authoritative and call.result:
            lookups[call.key].append(call)
    calm_periods = list(_calm_periods(history))
    revoked = {call.key: call.begun for call in history.of(Op.REVOKE, Outcome.OK, Outcome.UNKNOWN)}
    count = 0
    violations = []
    for register in history.of(Op.REGISTER, Outcome.OK):
        deadline = (register.ended or 0.0) + history.run.push_s
        for client, since in _subscribers(
            register, lookups[register.key], calm_periods, history.run.push_s
        ):
            if revoked.get(client, deadline) < deadline:
                continue  # a revoked client gets no notifications
            count += 1
            if not notified.by(client, register.key, register.value or 0, deadline):
                text = f"{client} asked for {register.key} at {since:.3f}, and was not told"
                violations.append(f"{text} of {register.value}, registered at {register.ended:.3f}")
    return Result("pushes", count, "changes for somebody who had asked", tuple(violations))


def deadline_of(history: History, call: Call) -> float:
    """Return when every agent must have acted on an operator's change; infinity if it is pending.

    A fault may keep the notification from an agent. Then the bound for convergence applies.
    """
    if call.ended is None:
        return float("inf")
    notified = call.ended + history.run.push_s
    faults = history.faults
    if any(fault.begun < notified and call.begun < fault.healed + AFTER_S for fault in faults):
        return max(call.ended, *(fault.healed for fault in faults)) + history.run.converge_s
    return notified


def _calm_periods(history: History) -> Iterator[tuple[float, float]]:
    """Yield the periods in which no fault affected a server."""
    agents = {name for flow in history.flows for name in (flow.source, flow.target)}
    since = history.run.begun
    for fault in sorted(history.faults, key=lambda fault: fault.begun):
        if set(fault.targets) <= agents:
            continue
        if fault.begun - BEFORE_S > since:
            yield since, fault.begun - BEFORE_S
        since = max(since, fault.healed + AFTER_S)
    yield since, float("inf")


def _subscribers(
    register: Call, lookups: list[Call], calm_periods: list[tuple[float, float]], push_s: float
) -> Iterator[tuple[str, float]]:
    """Yield each client that looked the EID up before a change, and the time of its lookup."""
    ended = register.ended or 0.0
    calm = next(
        (
            period
            for period in calm_periods
            if period[0] <= register.begun and ended + push_s < period[1]
        ),
        None,
    )
    if calm is None or register.result != register.value:
        return
    seen: set[str] = set()
    for call in lookups:
        before = calm[0] <= call.begun and (call.ended or call.begun) < register.begun
        if before and call.who != register.who and call.who not in seen:
            seen.add(call.who)
            yield call.who, call.begun


class _Notified:
    """The highest number of which each client had been notified, over time."""

    def __init__(self, notifications: list[Call]) -> None:
        self._timelines: dict[tuple[str, str], list[tuple[float, int]]] = defaultdict(list)
        for notification in sorted(notifications, key=lambda notification: notification.begun):
            timeline = self._timelines[notification.who, notification.key]
            highest = max(notification.result or 0, timeline[-1][1] if timeline else 0)
            timeline.append((notification.begun, highest))

    def by(self, client: str, key: str, number: int, time: float) -> bool:
        """Return whether a client was notified of this number, or a higher one, before ``time``."""
        timeline = self._timelines[client, key]
        before = bisect_left(timeline, (time, 0))
        return before > 0 and timeline[before - 1][1] >= number
