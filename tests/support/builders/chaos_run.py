"""Made-up histories, for the tests of the chaos checkers and reports."""

from collections.abc import Callable, Iterable
from typing import Any

from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    Call,
    DeviceDump,
    Fault,
    Fleet,
    Flow,
    HostilePeer,
    Op,
    Outcome,
    Packets,
    Record,
    Round,
    Run,
    Stage,
)

RUN = Run(
    command="make chaos", commit="", seed=1, servers=3, agents=2, clients=2, begun=0, staleness_s=1
)
FLEET = Fleet(tenants=50, responders=2, contacts_per_hour=30, moves_per_day=2, cores=2)
FLEET_RUN = RUN.model_copy(update={"clients": 200, "fleet": FLEET})
ROUND_S = 100.0
GATEWAYS = "a2", "a3"
SERVER_DOWN = Effect(("ms3",), ("replica",), down=("ms3",))
NO_QUORUM = Effect(("ms2", "ms3"), down=("ms2", "ms3"))


def history(*parts: Record | list[Record], run: Run = RUN) -> History:
    made = History()
    for part in (run, *parts):
        for record in part if isinstance(part, list) else [part]:
            made.add(record)
    return made


def rounds(*faults: Effect | Iterable[Effect]) -> list[Record]:
    """Return a warm-up, and then a round for each argument.

    Round 1 begins at 100, and its faults are in effect at 101. Its hold waits for the changes up to
    110 and ends at 150. Its recovery waits for those up to 160 and ends at 200; and so on.
    """
    records: list[Record] = []
    for number, entry in enumerate(((), *faults)):
        at = ROUND_S * number
        effects = [entry] if isinstance(entry, Effect) else list(entry)
        records += (
            Fault(round=number, name="a fault", effect=effect, begun=at, effective=at + 1)
            for effect in effects
        )
        if effects:
            records.append(
                Stage(round=number, is_hold=True, begun=at + 1, due=at + 10, ended=at + 50)
            )
        end = at + ROUND_S
        records.append(Stage(round=number, is_hold=False, begun=at + 55, due=at + 60, ended=end))
        records.append(Round(number=number, begun=at, ended=end))
    return records


def during(since: float, until: float) -> Callable[[float], bool]:
    return lambda at: since <= at < until


def flow(
    name: str,
    is_lost: Callable[[float], bool] = lambda _: False,
    *,
    until: int = 400,
    transit_s: float = 0.1,
    **fields: Any,
) -> list[Record]:
    """Return a flow such as "a1>a2" or "a1>a2 port", with a packet at 0.5, 1.5 and so on."""
    source, target = name.split(maxsplit=1)[0].split(">")
    sent = tuple(second + 0.5 for second in range(until))
    arrived = tuple((at, at + transit_s) for at in sent if not is_lost(at))
    return [
        Flow(name=name, source=source, target=target, interval_s=1, **fields),
        Packets(sent={name: sent}, arrived={name: arrived}),
    ]


def call(op: Op, begun: float, outcome: Outcome = Outcome.OK, **fields: Any) -> Call:
    ended = None if outcome is Outcome.UNKNOWN else begun + 0.1
    fields = {"who": "operator", "key": "", "ended": ended, **fields}
    return Call(op=op, outcome=outcome, begun=begun, **fields)


def revoked_peer(at: float) -> HostilePeer:
    return HostilePeer(name="x0", sent=9, accepted=1, revoked_at=at, revocation=7)


def dumps(
    has_peer: Callable[[float], bool], *, informed_at: float = 0.0, until: int = 400
) -> list[Record]:
    """Return a1's state dump for every fifth second, with the revocation from ``informed_at``."""
    return [
        DeviceDump(
            agent="a1",
            at=at,
            ended=at + 0.1,
            last_revocation=7 if at >= informed_at else 6,
            prefixes={"x0": 1} if has_peer(at) else {},
        )
        for at in range(0, until, 5)
    ]


def broken(*parts: Record | list[Record], run: Run = RUN) -> set[str]:
    """Return the checkers that find a violation."""
    results = checkers.check(history(*parts, run=run))
    return {result.checker for result in results if result.violations}
