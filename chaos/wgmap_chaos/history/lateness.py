"""Finds the rounds in which the simulated hosts of a fleet fell behind their timers.

Such hosts send less than the run claims, and take live servers for dead. Whatever is timed then
says more about the machine than about wgmap, so such a round gives no times. It is still judged.
"""

from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import CROWD, Late, Round

# A crowd that is later than this no longer acts as agents do: they give up on a server after 1 s.
BEHIND_S = 1.0


def worst_s(history: History, played: Round) -> float:
    """Return the longest delay of the crowd's timers in a round, in seconds."""
    delays = (
        late.by_s
        for late in _of_crowd(history)
        if late.at <= played.ended and played.begun <= late.at + late.by_s
    )
    return max(delays, default=0.0)


def is_behind(history: History, played: Round) -> bool:
    """Return whether a fleet fell behind in a round. A run without a fleet claims no load."""
    return worst_s(history, played) > BEHIND_S


class Untimed:
    """The periods of a run that give no times.

    Attributes:
        periods: The start and end of each round in which the fleet fell behind, and of each such
            delay itself, which may lie between the rounds or in one that broke off.
    """

    def __init__(self, history: History) -> None:
        rounds = (each for each in history.rounds if is_behind(history, each))
        delays = (late for late in _of_crowd(history) if late.by_s > BEHIND_S)
        spans = [(each.begun, each.ended) for each in rounds]
        spans += ((late.at, late.at + late.by_s) for late in delays)
        self.periods = _merged(spans)

    def overlaps(self, begun: float, ended: float | None = None) -> bool:
        """Return whether a moment, or the time from it to ``ended``, touches such a period."""
        last = begun if ended is None else ended
        return any(since <= last and begun <= until for since, until in self.periods)


def _of_crowd(history: History) -> list[Late]:
    return [late for late in history.lates if late.who == CROWD] if history.run.fleet else []


def _merged(spans: list[tuple[float, float]]) -> list[tuple[float, float]]:
    merged: list[tuple[float, float]] = []
    for since, until in sorted(spans):
        if merged and since <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(until, merged[-1][1])
        else:
            merged.append((since, until))
    return merged
