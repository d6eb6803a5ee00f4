"""While a tenant attacks, the others keep their leader, their changes and their first contacts.

Harm counts only where no fault can explain it. A run in which an attack never reached its work, or
in which nobody looked, fails too.
"""

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from itertools import pairwise
from math import inf
from typing import NamedTuple

from wgmap_chaos.checkers.notifications import BEFORE_S
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Leadership, Op, Outcome

CHANGES = (Op.REGISTER, Op.ENROL, Op.REVOKE, Op.OPEN, Op.CLOSE)


class _Attempt(NamedTuple):
    what: str
    begun: float
    duration_s: float
    error: str


def check(history: History) -> Result:
    """Check the attack, and all that the others tried in its calm periods."""
    run = history.run
    attempts = {"changes of the ISP": _changes(history), "of a tenant": _bystander(history)}
    if history.contacts or run.agents > 2:  # Two agents have a flow, and so no first contact.
        attempts["first contacts"] = _contacts(history)
    views = list(_successive_views(history))
    counts = {"views of the leader": len(views)}
    violations = list(_lost_leaders(views))
    for kind, made in attempts.items():
        judged = [each for each in made if _is_calm(history, each.begun, each.begun + run.wait_s)]
        counts[kind] = len(judged)
        violations += _harm(judged, run.wait_s)
    violations += _flaws_of_attack(history)
    seen = ", ".join(f"{count} {kind}" for kind, count in counts.items())
    description = f"observations ({seen}) under {len(history.volleys)} volleys"
    checked = sum(counts.values()) if all(counts.values()) else 0
    return Result("hostile tenant", checked, description, tuple(violations))


def _is_calm(history: History, begun: float, ended: float) -> bool:
    """Return whether a period begins during the attack, and no fault is near it."""
    volleys = history.volleys
    if not volleys or not volleys[0].at <= begun <= volleys[-1].at:
        return False
    grace_s = history.run.data_grace_s  # Servers are behind WireGuard too.
    return not any(
        fault.begun - BEFORE_S < ended and begun < fault.healed + grace_s
        for fault in history.faults
    )


def _successive_views(history: History) -> Iterator[tuple[Leadership, Leadership]]:
    views = sorted(history.leaderships, key=lambda view: (view.server, view.at))
    for before, after in pairwise(views):
        if before.server == after.server and _is_calm(history, before.at, after.at):
            yield before, after


def _lost_leaders(views: Sequence[tuple[Leadership, Leadership]]) -> Iterator[str]:
    for before, after in views:
        if after.leader is None or (before.leader, before.term) != (after.leader, after.term):
            yield (
                f"{after.server} had the leader {before.leader} in term {before.term},"
                f" and {after.leader} in term {after.term} at {after.at:.3f}"
            )


def _changes(history: History) -> Iterator[_Attempt]:
    revoked = {call.key for call in history.of(Op.REVOKE)}  # They go on trying to register.
    for call in history.calls:
        if call.op in CHANGES and call.who not in revoked:
            error = "" if call.outcome is Outcome.OK else call.error or "no answer"
            duration_s = (call.ended or inf) - call.begun
            yield _Attempt(f"{call.op} {call.key}", call.begun, duration_s, error)


def _bystander(history: History) -> Iterator[_Attempt]:
    for change in history.bystander_changes:
        what = f"another tenant's {change.what}"
        yield _Attempt(what, change.begun, change.ended - change.begun, change.error)


def _contacts(history: History) -> Iterator[_Attempt]:
    for contact in history.contacts:
        what = f"the first contact of {contact.source} with {contact.target}"
        error = "no reply" if contact.duration_s is None else ""
        yield _Attempt(what, contact.begun, contact.duration_s or 0.0, error)


def _harm(attempts: Sequence[_Attempt], wait_s: float) -> Iterator[str]:
    for what, begun, duration_s, error in attempts:
        if error:
            yield f"{what} at {begun:.3f} failed: {error}"
        elif duration_s > wait_s:
            yield f"{what} at {begun:.3f} took {duration_s:.1f} s, {wait_s:g} are allowed"


def _flaws_of_attack(history: History) -> Iterator[str]:
    """Each attack must be served in a calm period, and token and hosts must outlast the faults."""
    served = [volley for volley in history.volleys if not volley.error]
    judged = {volley.attack for volley in served if _is_calm(history, volley.at, volley.at)}
    errors = {volley.attack: volley.error for volley in reversed(history.volleys)}
    for attack in history.run.attacks:
        if attack not in judged:
            reason = errors.get(attack) or "it was not sent in one"
            yield f"the attack {attack!r} was not served in any calm period: {reason}"
    if history.faults:
        middle = (history.run.begun + history.faults[-1].begun) / 2
        late = {"token" if volley.statuses else "hosts" for volley in served if volley.at > middle}
        for sender in sorted({"token", "hosts"} - late):
            yield f"no attack of the tenant's {sender} was served after {middle:.3f}"
    for volley in history.volleys:
        if HTTPStatus.INTERNAL_SERVER_ERROR in volley.statuses:
            yield f"{volley.attack} got the status 500 at {volley.at:.3f}"
