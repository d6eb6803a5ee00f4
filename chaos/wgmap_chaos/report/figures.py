"""Statistics of a history: rates, latencies and outages. No I/O."""

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from wgmap_chaos.checkers.dataflow import bursts
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Call, Fault, Flow, Op, Outcome, Sample

AFTER_S = 5.0  # an outage counts for a fault until this long after its heal
QUANTILES = (0.5, 0.9, 0.99, 1.0)
CLIENT_OPS = (Op.LOOKUP, Op.REGISTER, Op.REFRESH)


@dataclass(frozen=True, slots=True)
class Latency:
    """How long calls of one kind took, in ms."""

    op: Op
    calls: int
    unanswered: int
    quantiles_ms: tuple[float, ...]  # as QUANTILES


@dataclass(frozen=True, slots=True)
class Gap:
    """The outages during one fault, in seconds; None if that workload was not running."""

    fault: str
    late: float  # the probes' own worst lateness, which is part of the gaps
    lookups: float | None
    registers: float | None
    refreshes: float | None
    contacts: float | None  # the slowest first contact; infinite if one failed
    flows: float | None  # the longest run of lost packets


@dataclass(frozen=True, slots=True)
class Summary:
    """The (median, worst) of each gap over all occurrences of a fault type."""

    fault: str
    times: int
    gaps: dict[str, tuple[float, float] | None]


def latencies(history: History) -> list[Latency]:
    """Return how long clients waited for answers."""
    rows = []
    for op in CLIENT_OPS:
        calls = history.of(op)
        durations = sorted(
            (call.ended - call.begun) * 1e3 for call in calls if call.ended is not None
        )
        if durations:
            quantiles = tuple(
                durations[math.ceil(quantile * len(durations)) - 1] for quantile in QUANTILES
            )
            rows.append(Latency(op, len(calls), len(calls) - len(durations), quantiles))
    return rows


def run_delays(history: History) -> dict[str, list[float]]:
    """Return, by role, the part of each sampling interval in which a process waited for a core."""
    parts = defaultdict[str, list[float]](list)
    previous: dict[tuple[str, str], Sample] = {}
    for sample in history.samples:
        before = previous.get((sample.host, sample.role))
        previous[sample.host, sample.role] = sample
        if before and before.pid == sample.pid and sample.run_delay_s:
            delay_s = sample.run_delay_s - before.run_delay_s
            parts[sample.role].append(delay_s / (sample.at - before.at))
    return dict(parts)


def rates(calls: Iterable[Call], begun: float, step_s: float) -> list[tuple[float, float]]:
    """Return (seconds since the start, answers per second) for each step."""
    counts: dict[int, int] = defaultdict(int)
    for call in calls:
        if call.ended is not None:
            counts[int((call.ended - begun) / step_s)] += 1
    last = max(counts, default=-1)
    return [(step * step_s, counts[step] / step_s) for step in range(last + 1)]


def gaps(history: History) -> list[Gap]:
    """Return the outages of each fault that ran alone; simultaneous ones cannot be told apart."""
    answers = {op: sorted(_answer_times(history, op)) for op in CLIENT_OPS}
    alone = [fault for fault in history.faults if _is_alone(fault, history.faults)]
    return [_gap(history, fault, answers) for fault in alone]


def _answer_times(history: History, op: Op) -> Iterator[float]:
    """Yield the times of answers; only those to the probes, if the run had probes."""
    for call in history.of(op, Outcome.OK):
        if call.ended is not None and (call.who.startswith("p") or not history.run.probes):
            yield call.ended


def _is_alone(fault: Fault, faults: Iterable[Fault]) -> bool:
    return not any(
        other.begun < fault.healed and fault.begun < other.healed
        for other in faults
        if other is not fault
    )


def _gap(history: History, fault: Fault, answers: dict[Op, list[float]]) -> Gap:
    later = (event.begun for event in history.faults if event.begun > fault.healed)
    since = fault.begun
    until = min(fault.healed + AFTER_S, *later, math.inf)
    begun = [event for event in history.contacts if since <= event.begun <= fault.healed]
    slowest = [math.inf if event.duration_s is None else event.duration_s for event in begun]
    silences = [_longest_loss_s(flow, since, until) for flow in history.flows]
    late = [event.by_s for event in history.lates if since <= event.at <= until]
    return Gap(
        fault.name,
        max(late, default=0.0),
        _longest_outage_s(answers[Op.LOOKUP], since, until),
        _longest_outage_s(answers[Op.REGISTER], since, until),
        _longest_outage_s(answers[Op.REFRESH], since, until),
        max(slowest, default=None),
        max(silences, default=None),
    )


def _longest_outage_s(times: Sequence[float], since: float, until: float) -> float | None:
    """Return the longest time without an answer that overlaps a span."""
    spans = [
        following - earlier
        for earlier, following in itertools.pairwise(times)
        if following > since and earlier < until
    ]
    return max(spans, default=None)


def _longest_loss_s(flow: Flow, since: float, until: float) -> float:
    """Return the duration in seconds of the longest burst of losses that overlaps a span.

    The time between echoes would mislead, because the sender itself may be starved of CPU.
    """
    return max(
        (
            burst[-1] - burst[0] + flow.interval_s
            for burst in bursts(flow.lost, flow.interval_s)
            if burst[-1] >= since and burst[0] <= until
        ),
        default=0.0,
    )


def summaries(all_gaps: Iterable[Gap]) -> list[Summary]:
    """Aggregate gaps by fault type."""
    kinds: dict[str, list[Gap]] = defaultdict(list)
    for gap in all_gaps:
        kinds[gap.fault].append(gap)
    return [_summary(name, kinds[name]) for name in sorted(kinds)]


def _summary(name: str, occurrences: Sequence[Gap]) -> Summary:
    columns: dict[str, tuple[float, float] | None] = {}
    for column in ("late", "lookups", "registers", "refreshes", "contacts", "flows"):
        values = [value for gap in occurrences if (value := getattr(gap, column)) is not None]
        columns[column] = (statistics.median(values), max(values)) if values else None
    return Summary(name, len(occurrences), columns)
