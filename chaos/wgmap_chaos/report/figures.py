"""Statistics of a history: rates, latencies and outages. No I/O."""

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from wgmap_chaos.checkers import progress
from wgmap_chaos.history import lateness
from wgmap_chaos.history.history import History
from wgmap_chaos.history.packets import PacketLog
from wgmap_chaos.history.records import (
    CONTACT,
    CONVERGENCE,
    CROWD,
    Call,
    FlowRole,
    Op,
    Outcome,
    Round,
    Sample,
)

CLIENT_OPS = (Op.LOOKUP, Op.REGISTER, Op.REFRESH)
_UNTIMED_OPS = (Op.NOTIFIED, Op.TRESPASS)
Span: TypeAlias = tuple[float, float | None]  # start and end; None: It has not succeeded.


@dataclass(frozen=True, slots=True)
class Timing:
    """How long the operations of one kind took, in seconds."""

    operation: str
    count: int
    failed: int  # They got an error or no answer, as is right in an outage.
    median_s: float
    worst_s: float
    cpu_wait: float | None  # the share of its time that the most starved daemon waited meanwhile


class CpuWait(NamedTuple):
    """The fraction of a sampling interval that a process spent waiting for a CPU."""

    role: str
    since: float
    until: float
    share: float


@dataclass(frozen=True, slots=True)
class Gap:
    """Each service's outage during one round of faults, in seconds; None if not measured."""

    fault: str
    late: float  # the probes' own worst lateness, which is part of the gaps
    lookups: float | None
    registers: float | None
    refreshes: float | None
    contacts: float | None  # the slowest first contact; infinite if one failed
    flows: float | None  # the longest run of lost packets
    repeated_handshakes: int


@dataclass(frozen=True, slots=True)
class Summary:
    """The median and the worst outage of each service, over all rounds with one fault type."""

    fault: str
    times: int
    repeated_handshakes: int
    gaps: dict[str, tuple[float, float] | None]


def timings(history: History) -> list[Timing]:
    """Return the durations of the operations, unless a fleet was behind. No verdict uses them."""
    untimed = lateness.Untimed(history)
    spans = defaultdict[str, list[Span]](list)
    for operation, span in itertools.chain(_operations(history), _effects(history)):
        if not untimed.overlaps(*span):
            spans[operation].append(span)
    waits = cpu_waits(history)
    rows = []
    for operation, all_spans in sorted(spans.items()):
        done = [(ended - begun, begun) for begun, ended in all_spans if ended is not None]
        if not done:
            continue
        worst_s, worst_at = max(done)
        median_s = statistics.median(duration_s for duration_s, _ in done)
        meanwhile = (
            each for each in waits if each.since <= worst_at + worst_s and worst_at <= each.until
        )
        wait = max((each.share for each in meanwhile), default=None)
        failed = len(all_spans) - len(done)
        rows.append(Timing(operation, len(all_spans), failed, median_s, worst_s, wait))
    return rows


def _operations(history: History) -> Iterator[tuple[str, Span]]:
    for call in history.calls:
        if call.op not in _UNTIMED_OPS:
            operation = "policy apply" if call.op in (Op.OPEN, Op.CLOSE) else call.op.value
            yield operation, (call.begun, call.ended if call.outcome is Outcome.OK else None)
    for attempt in history.attempts:
        if attempt.operation != CONVERGENCE:
            yield attempt.operation, (attempt.begun, None if attempt.error else attempt.ended)


def _effects(history: History) -> Iterator[tuple[str, Span]]:
    """Yield the name and the (start, end) of each change's propagation, failover and recovery."""
    met_at = {}
    for stage in history.stages:
        for expectation in progress.expectations(history, stage, "rights", "pushes"):
            met_at[expectation[:3]] = expectation.met_at
        if stage.round and not stage.is_hold:
            yield CONVERGENCE, (stage.begun, stage.ended)
    for (operation, _, since), at in met_at.items():
        yield operation, (since, at)
    for fault, log in itertools.product(history.faults, data_flows(history)):
        if fault.effect.is_failover and {*fault.effect.targets} & {*log.flow.gateways}:
            yield "failover of a gateway", (fault.effective, log.working_since(fault.effective))


def data_flows(history: History) -> list[PacketLog]:
    """Return the flows whose packets are meant to arrive."""
    return [log for log in history.flows.values() if log.flow.role is FlowRole.DATA]


def cpu_waits(history: History) -> list[CpuWait]:
    """Return how long each process waited for a CPU in each sampling interval."""
    waits = []
    previous: dict[tuple[str, str], Sample] = {}
    for sample in history.samples:
        before = previous.get((sample.host, sample.role))
        previous[sample.host, sample.role] = sample
        if before and before.pid == sample.pid and sample.run_delay_s:
            share = (sample.run_delay_s - before.run_delay_s) / (sample.at - before.at)
            waits.append(CpuWait(sample.role, before.at, sample.at, share))
    return waits


def counts(history: History) -> dict[str, int]:
    """Count handshake retransmissions, unilateral tunnel resets and unprovoked elections."""
    counted = {
        "handshakes that WireGuard had to repeat": len(history.repeated_handshakes),
        "resets without consent": _resets_alone(history),
    }
    if history.leaderships:
        counted["new leaders without a fault of a server"] = _unprovoked_elections(history)
    return counted


def _resets_alone(history: History) -> int:
    total = 0
    previous = defaultdict[tuple[str, str], int](int)
    for reading in history.resets:
        for peer, count in reading.counts.items():
            before = previous[reading.agent, peer]
            total += count - before if count >= before else count  # A new tunnel starts at 0.
            previous[reading.agent, peer] = count
    return total


def _unprovoked_elections(history: History) -> int:
    servers = history.run.server_names
    views = (view for view in history.leaderships if view.server == servers[0] and view.leader)
    count = 0
    for before, after in itertools.pairwise(views):
        if (before.leader, before.term) != (after.leader, after.term):
            effects = history.effects_during(before.at, after.at)
            count += not any(
                effect.is_outage or {*servers} & {*effect.targets} for effect in effects
            )
    return count


def rates(calls: Iterable[Call], begun: float, step_s: float) -> list[tuple[float, float]]:
    """Return the answer rate over time, as (seconds since the start, answers per second)."""
    counts: dict[int, int] = defaultdict(int)
    for call in calls:
        if call.ended is not None:
            counts[int((call.ended - begun) / step_s)] += 1
    last = max(counts, default=-1)
    return [(step * step_s, counts[step] / step_s) for step in range(last + 1)]


def gaps(history: History) -> dict[Round, Gap]:
    """Return how long each service was out in each round of faults, unless a fleet was behind."""
    answers = {op: sorted(_answer_times(history, op)) for op in CLIENT_OPS}
    return {
        played: _gap(history, played, answers)
        for played in history.rounds
        if played.number and not lateness.is_behind(history, played)
    }


def _answer_times(history: History, op: Op) -> Iterator[float]:
    """Yield when requests of one type were answered; only the probe clients', if there were any."""
    for call in history.of(op, Outcome.OK):
        if call.ended is not None and (call.who.startswith("p") or not history.run.probes):
            yield call.ended


def _gap(history: History, played: Round, answers: dict[Op, list[float]]) -> Gap:
    since = played.begun
    until = played.ended
    slowest = [
        math.inf if attempt.error else attempt.ended - attempt.begun
        for attempt in history.attempts
        if attempt.operation == CONTACT and since <= attempt.begun <= until
    ]
    silences = [_longest_loss_s(log, since, until) for log in data_flows(history)]
    late = [each.by_s for each in history.lates if each.who != CROWD and since <= each.at <= until]
    return Gap(
        history.name_of(played.number),
        max(late, default=0.0),
        _longest_outage_s(answers[Op.LOOKUP], since, until),
        _longest_outage_s(answers[Op.REGISTER], since, until),
        _longest_outage_s(answers[Op.REFRESH], since, until),
        max(slowest, default=None),
        max(silences, default=None),
        sum(since <= each.at <= until for each in history.repeated_handshakes),
    )


def _longest_outage_s(times: Sequence[float], since: float, until: float) -> float | None:
    """Return the longest gap between two answers that ends in a given period, in seconds."""
    spans = [
        following - earlier
        for earlier, following in itertools.pairwise(times)
        if since < following <= until
    ]
    return max(spans, default=None)


def _longest_loss_s(log: PacketLog, since: float, until: float) -> float:
    """Return the duration in seconds of the longest burst of losses in a span.

    The time between echoes would mislead, because the sender itself may be starved of CPU.
    """
    bursts = log.bursts(since, until)
    return max((burst[-1] - burst[0] + log.flow.interval_s for burst in bursts), default=0.0)


def summaries(all_gaps: Iterable[Gap]) -> list[Summary]:
    """Aggregate the rounds' outages by fault type."""
    kinds: dict[str, list[Gap]] = defaultdict(list)
    for gap in all_gaps:
        kinds[gap.fault].append(gap)
    return [_summary(name, kinds[name]) for name in sorted(kinds)]


def _summary(name: str, occurrences: Sequence[Gap]) -> Summary:
    columns: dict[str, tuple[float, float] | None] = {}
    for column in ("late", "lookups", "registers", "refreshes", "contacts", "flows"):
        values = [value for gap in occurrences if (value := getattr(gap, column)) is not None]
        columns[column] = (statistics.median(values), max(values)) if values else None
    repeated = sum(gap.repeated_handshakes for gap in occurrences)
    return Summary(name, len(occurrences), repeated, columns)
