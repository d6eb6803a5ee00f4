"""The figures of a run with a fleet: each server's load, and the hosts' subscriptions. No I/O."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from wgmap_chaos.checkers.subscriptions import all_subscribed_after_s
from wgmap_chaos.history import lateness
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Round
from wgmap_chaos.report import figures

BEFORE_S = 5.0  # the period before a fault whose load is shown for comparison


class Interval(NamedTuple):
    """A server's load between two readings."""

    since: float
    until: float
    messages_per_s: float
    cores: float


@dataclass(frozen=True, slots=True)
class Phases:
    """A mean value before a round's faults, while they are held, and from the heal to its end."""

    before: float
    during: float
    after: float


@dataclass(frozen=True, slots=True)
class Burden:
    """The load of one server around a round of faults."""

    server: str
    messages_per_s: Phases
    cores: Phases  # of all its processes, with wireguard-go


@dataclass(frozen=True, slots=True)
class FleetRound:
    """A fleet's figures for one round of faults. Times are in seconds; None if not observed.

    If the crowd fell behind, the round has none of the figures after ``crowd_late_s``.
    """

    number: int
    fault: str
    victims: tuple[str, ...]
    mean_peers: float  # that a host held, when that was lowest
    fewest_peers: int  # that any host held
    crowd_late_s: float  # the longest delay of the crowd's own timers
    pause_s: float | None = None  # the longest time without an answer to a lookup
    fewest_subscribed: float | None = None  # the share of the hosts
    subscribed_after_s: float | None = None  # from the heal, until all hosts were
    servers: tuple[Burden, ...] = ()

    @property
    def is_behind(self) -> bool:
        """Whether the crowd fell behind its timers, so that the round gives no times."""
        return self.crowd_late_s > lateness.BEHIND_S


def intervals(history: History, server: str) -> list[Interval]:
    """Return a server's load between each two of its readings.

    A server that does not answer serves nothing. The interval in which a responder's counters
    start again from 0 has no messages either, because their number is unknown.
    """
    readings = [each for each in history.server_loads if each.server == server]
    loads = []
    counted = None
    for earlier, later in itertools.pairwise(readings):
        if earlier.messages is not None:
            counted = earlier.messages
        messages = 0
        if counted is not None and later.messages is not None:
            messages = max(0, later.messages - counted)
        seconds = later.at - earlier.at
        cores = (later.cpu_s - earlier.cpu_s) / seconds
        loads.append(Interval(earlier.at, later.at, messages / seconds, cores))
    return loads


def rounds(history: History) -> list[FleetRound]:
    """Return the figures of each round of faults; none for a run without a fleet."""
    if history.run.fleet is None:
        return []
    loads = {server: intervals(history, server) for server in history.run.server_names}
    gaps = figures.gaps(history)
    return [_round(history, each, gaps.get(each), loads) for each in history.rounds if each.number]


def _round(
    history: History, played: Round, gap: figures.Gap | None, loads: dict[str, list[Interval]]
) -> FleetRound:
    samples = [each for each in history.subscribed if played.begun <= each.time <= played.ended]
    effects = history.effects_of(played.number)
    victims = [host for effect in effects for host in effect.down or effect.targets]
    untimed = FleetRound(
        number=played.number,
        fault=history.name_of(played.number),
        victims=tuple(host for host in loads if host in victims),
        mean_peers=min((each.peers / each.hosts for each in samples), default=0.0),
        fewest_peers=min((each.fewest_peers for each in samples), default=0),
        crowd_late_s=lateness.worst_s(history, played),
    )
    if gap is None:
        return untimed
    hold, recovery = (stage for stage in history.stages if stage.round == played.number)
    periods = (
        (played.begun - BEFORE_S, played.begun),
        (hold.begun, hold.ended),
        (hold.ended, played.ended),
    )
    burdens = []
    for server, load in loads.items():
        messages, cores = zip(*(_mean(load, *period) for period in periods), strict=True)
        burdens.append(Burden(server, Phases(*messages), Phases(*cores)))
    return replace(
        untimed,
        pause_s=gap.lookups,
        fewest_subscribed=min((each.subscribed / each.hosts for each in samples), default=None),
        subscribed_after_s=all_subscribed_after_s(history, recovery.begun),
        servers=tuple(burdens),
    )


def _mean(loads: Sequence[Interval], since: float, until: float) -> tuple[float, float]:
    """Return the messages per second and the cores in use, over the observed part of a period."""
    seconds = messages = cpu_s = 0.0
    for load in loads:
        overlap_s = max(0.0, min(until, load.until) - max(since, load.since))
        seconds += overlap_s
        messages += overlap_s * load.messages_per_s
        cpu_s += overlap_s * load.cores
    return (messages / seconds, cpu_s / seconds) if seconds else (0.0, 0.0)
