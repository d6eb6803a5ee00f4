"""Checks liveness: operations succeed and changes take effect, during faults and after them.

Each round of faults has two stages: the hold, while the faults are active, and the recovery after
they are healed. During the hold, an event is required if the faults leave a quorum and the hosts
that it needs. During the recovery, every event is required.

A run ends a stage when ``expectations`` has nothing pending, or at the one timeout that means
"stuck". So the run and its verdict use the same function, and there is no other time limit.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from math import inf
from typing import NamedTuple

from wgmap_chaos.checkers.access import closings
from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    CONVERGENCE,
    Attempt,
    DeviceDump,
    Flow,
    FlowRole,
    Op,
    Outcome,
    Stage,
)

CLOSING = "a port closes"
OPENING = "a port opens"
DEVICE_REVOCATION = "a revoked device is cut off"
PEER_REVOCATION = "a revoked peer is dropped"
NOTIFICATION = "a subscriber is notified"


class Expectation(NamedTuple):
    """An event that must occur during faults or the recovery, such as a flow delivering packets.

    The first three fields identify it, so that an event that is expected twice is counted once.
    """

    operation: str
    subject: str
    since: float
    met_at: float | None  # None: It has not come by the end of the stage.
    detail: str = ""  # the last error


class _Scope:
    """The servers and hosts of the lab that the currently injected faults leave working."""

    def __init__(self, history: History, stage: Stage) -> None:
        run = history.run
        effects = history.effects_of(stage.round) if stage.is_hold else []
        self._down = {host for effect in effects for host in effect.down}
        self._is_failover = any(effect.is_failover for effect in effects)
        working = len(set(run.server_names) - self._down)
        needed = 1 if run.engine == "etcd" else run.servers // 2 + 1
        self.has_server = working > 0
        self.has_quorum = working >= needed and not any(effect.is_outage for effect in effects)

    def leaves(self, hosts: Collection[str] = (), gateways: Collection[str] = ()) -> bool:
        """Return whether a quorum, these hosts and the active one of these gateways are up."""
        has_holder = self._is_failover or self._down.isdisjoint(gateways)
        return self.has_quorum and has_holder and self._down.isdisjoint(hosts)

    def carries(self, flow: Flow) -> bool:
        """Return whether a flow can work despite the faults: its hosts and a quorum are up."""
        return self.leaves((flow.source, flow.target), flow.gateways)


def _first_end(stage: Stage, successes: Iterable[tuple[float, float | None]]) -> float | None:
    """Return when the first operation finished that ran wholly within a test phase, or None."""
    ends = (ended for begun, ended in successes if begun >= stage.begun and ended is not None)
    return min((ended for ended in ends if ended <= stage.ended), default=None)


def _service(history: History, stage: Stage, scope: _Scope) -> Iterator[Expectation]:
    """Expect each kind of operation to succeed once in a test phase, if the faults allow it."""
    # The port closes again only once its last change has reached every host.
    toggled = [log.flow for log in history.flows.values() if log.flow.role is FlowRole.TOGGLED]
    requires_closing = stage.is_hold and bool(toggled) and all(map(scope.carries, toggled))
    is_required = {Op.LOOKUP: scope.has_server, Op.CLOSE: requires_closing}
    for op in history.run.operations:
        if is_required.get(op, scope.has_quorum):
            calls = ((call.begun, call.ended) for call in history.of(op, Outcome.OK))
            yield Expectation(op.value, "", stage.begun, _first_end(stage, calls))
    attempts = (each for each in history.attempts if each.operation != CONVERGENCE)
    # To wait for every pair and server would take long, so only rounds without faults do that.
    yield from _successes(stage, scope, attempts, of_each_subject=not stage.round)


def _convergence(history: History, stage: Stage, scope: _Scope) -> Iterator[Expectation]:
    """Expect each health check of the lab to pass after the faults are healed."""
    if not stage.is_hold:
        attempts = (each for each in history.attempts if each.operation == CONVERGENCE)
        yield from _successes(stage, scope, attempts, of_each_subject=True)


def _successes(
    stage: Stage, scope: _Scope, attempts: Iterable[Attempt], *, of_each_subject: bool
) -> Iterator[Expectation]:
    groups = defaultdict[tuple[str, str], list[Attempt]](list)
    for attempt in attempts:
        if attempt.ended <= stage.ended:
            groups[attempt.operation, attempt.subject if of_each_subject else ""].append(attempt)
    for (operation, subject), group in groups.items():
        if any(scope.leaves(each.hosts, each.gateways) for each in group):
            successes = ((each.begun, each.ended) for each in group if not each.error)
            met_at = _first_end(stage, successes)
            yield Expectation(operation, subject, stage.begun, met_at, group[-1].error)


def _traffic(history: History, stage: Stage, scope: _Scope) -> Iterator[Expectation]:
    """Expect each flow to deliver packets, which shows that moves and failovers have completed."""
    for name, log in history.flows.items():
        if log.flow.role is FlowRole.DATA and scope.carries(log.flow):
            met_at = log.working_since(stage.due, stage.ended)
            yield Expectation("traffic flows", name, stage.due, met_at)


def _access_changes(history: History, stage: Stage, scope: _Scope) -> Iterator[Expectation]:
    """Expect the hosts to enforce each acknowledged change of access rules, and each revocation."""
    since = _last_recovery(history, stage)
    openings = [
        call for call in history.of(Op.OPEN, Outcome.OK) if since < (call.ended or inf) <= stage.due
    ]
    for name, log in history.flows.items():
        witness = history.flows.get(log.flow.witness)
        if witness is None or not scope.carries(witness.flow):
            continue
        is_port = log.flow.role is FlowRole.TOGGLED
        for closed, reopened in closings(history, log.flow):
            # A device is enrolled again by the heal, so only the hold can show its revocation.
            if since < closed <= stage.due and (is_port or stage.is_hold):
                met_at = log.closed_since(witness, closed, min(reopened, stage.ended))
                yield Expectation(CLOSING if is_port else DEVICE_REVOCATION, name, closed, met_at)
        for opening in openings if is_port else ():
            met_at = log.working_since(opening.begun, stage.ended)
            yield Expectation(OPENING, name, opening.begun, met_at)
    yield from _revoked_peers(history, stage, scope, since)


def _revoked_peers(
    history: History, stage: Stage, scope: _Scope, since: float
) -> Iterator[Expectation]:
    """Expect each agent to remove the revoked hostile peers from its WireGuard interface."""
    by_agent = defaultdict[str, list[DeviceDump]](list)
    for dump in history.dumps:
        if since < dump.at and dump.ended <= stage.ended:
            by_agent[dump.agent].append(dump)
    for agent in sorted({dump.agent for dump in history.dumps}):
        if not scope.leaves([agent]):
            continue
        dumps = by_agent[agent]
        held_until = {name: dump.at for dump in dumps for name in dump.prefixes}
        for peer in history.hostile:
            is_new = since < peer.revoked_at
            if peer.revoked_at <= stage.due and (is_new or peer.name in held_until):
                last_held = max(peer.revoked_at, held_until.get(peer.name, -inf))
                met_at = min((dump.at for dump in dumps if dump.at > last_held), default=None)
                # Only a revocation that is on the disk keeps the peer away for good.
                must_be_saved = not stage.is_hold and peer.name in held_until
                if must_be_saved and dumps[-1].last_revocation < peer.revocation:
                    met_at = None
                subject = f"{peer.name} at {agent}"
                yield Expectation(PEER_REVOCATION, subject, peer.revoked_at, met_at)


def _last_recovery(history: History, stage: Stage) -> float:
    """Return the time up to which changes were verified after the previous faults were healed."""
    earlier = (each for each in history.stages if not each.is_hold and each.due < stage.due)
    return max((each.due for each in earlier), default=-inf)


def _pushes(history: History, stage: Stage, scope: _Scope) -> Iterator[Expectation]:
    """Expect each change of a mapping to reach the clients that have looked it up."""
    if not scope.has_quorum:
        return
    since = _last_recovery(history, stage)
    subscribers = _subscribers(history, stage, since)
    notified = defaultdict[tuple[str, str], list[tuple[float, int]]](list)
    for call in history.of(Op.NOTIFIED):
        if since < call.begun <= stage.ended:
            notified[call.who, call.key].append((call.begun, call.result or 0))
    revoked = {call.key for call in history.of(Op.REVOKE)}
    for register in history.of(Op.REGISTER, Outcome.OK):
        is_due = since < register.begun and (register.ended or inf) <= stage.due
        if not is_due or register.result != register.value or register.who in revoked:
            continue
        for client, subscribed_at in subscribers[register.key].items():
            if subscribed_at < register.begun and client != register.who and client not in revoked:
                heard = notified[client, register.key]
                times = (at for at, number in heard if number >= (register.value or 0))
                subject = f"{client} of {register.key}"
                yield Expectation(NOTIFICATION, subject, register.begun, min(times, default=None))


def _subscribers(history: History, stage: Stage, since: float) -> dict[str, dict[str, float]]:
    """Return for each EID the clients that have looked it up since a given time, and when.

    Lookups at a server that the current faults may restart or cut off are omitted. A subscription
    ends with its responder, and an idle host may take minutes to notice that.
    """
    effects = (each for each in history.effects_of(stage.round) if each.roles or each.down)
    touched = {host for effect in effects for host in effect.minority or effect.targets}
    subscribers = defaultdict[str, dict[str, float]](dict)
    for call in history.of(Op.LOOKUP, Outcome.OK):
        if call.begun > since and call.authoritative and call.result and call.server not in touched:
            subscribers[call.key].setdefault(call.who, call.ended or inf)
    return subscribers


class _Checker(NamedTuple):
    expect: Callable[[History, Stage, _Scope], Iterator[Expectation]]
    what: str


CHECKERS = {
    "service": _Checker(_service, "times that an operation worked under a fault or after it"),
    "traffic": _Checker(_traffic, "times that a flow worked under a fault or after it"),
    "rights": _Checker(_access_changes, "changes of a right that reached a host"),
    "pushes": _Checker(_pushes, "changes of a mapping that reached a subscriber"),
    "convergence": _Checker(_convergence, "conditions of a recovery"),
}


def expectations(history: History, stage: Stage, *checkers: str) -> list[Expectation]:
    """Return the events that must occur in a test phase, each with its time if it has occurred.

    A phase (``Stage``) is the time under faults, or the recovery. ``checkers`` selects liveness
    checks by name; the default is all.
    """
    scope = _Scope(history, stage)
    return [
        expectation
        for name in checkers or CHECKERS
        for expectation in CHECKERS[name].expect(history, stage, scope)
    ]


def describe(expectation: Expectation) -> str:
    """Describe an expected event that has not occurred, for an error message."""
    subject = f" ({expectation.subject})" if expectation.subject else ""
    detail = f": {expectation.detail}" if expectation.detail else ""
    return f"{expectation.operation}{subject}{detail}"


def check(history: History) -> Iterator[Result]:
    """Yield the result of each liveness check: whether all events that it expects have occurred."""
    for name, checker in CHECKERS.items():
        met = set()
        violations = []
        for stage in history.stages:
            when = "while the faults were held" if stage.is_hold else "after the heal"
            for expectation in expectations(history, stage, name):
                if expectation.met_at is None:
                    text = f"stuck {when}: {describe(expectation)}"
                    violations.append(Violation(text, stage.due))
                else:
                    met.add(expectation[:3])
        yield Result(name, len(met), checker.what, tuple(violations))
