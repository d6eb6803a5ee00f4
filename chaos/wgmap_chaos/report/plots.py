"""The plots of a chaos run's report."""

from collections.abc import Callable
from math import inf, nan
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from wgmap_chaos.history.history import History
from wgmap_chaos.history.lateness import Untimed
from wgmap_chaos.history.records import Call, Op, Outcome
from wgmap_chaos.report import figures, fleet

STEP_S = 1.0
OPS = {Op.LOOKUP: "tab:blue", Op.REGISTER: "tab:green", Op.REFRESH: "tab:purple"}
BEHIND = "not timed: the crowd fell behind"
_MAX_LABELS = 40  # with more rounds their names would cover each other


def over_time(history: History, path: Path) -> None:
    """Write the picture of ``draw`` to a file; raises OSError."""
    draw(history).savefig(path, dpi=110)


def draw(history: History) -> Figure:
    """Plot answer rates, latencies and packet losses, with the faults shaded behind them.

    A run with a fleet shows latencies, each server's load and the subscribed hosts instead. Where
    the fleet fell behind, the panels are empty and hatched.
    """
    panels = (
        (_times, _messages, _cpu, _subscribed) if history.run.fleet else (_rates, _times, _flows)
    )
    figure = Figure(figsize=(14, 3 * len(panels)), layout="constrained")
    rows = figure.subplots(len(panels), 1, sharex=True)
    last = rows[-1]
    for panel, axes in zip(panels, rows, strict=True):
        _faults(history, axes, named=panel in (_flows, _messages))
        _hatch_untimed(history, axes, named=axes is last)
        panel(history, axes)
    _legend(rows[0])
    last.set_xlabel("seconds since the start")
    if history.rounds:
        last.set_xlim(left=history.rounds[0].begun - history.run.begun)
    return figure


def _legend(axes: Axes) -> None:
    columns = len(axes.get_lines())
    axes.legend(
        loc="lower right", bbox_to_anchor=(1, 1), ncols=columns, frameon=False, markerscale=5
    )


def _faults(history: History, axes: Axes, *, named: bool) -> None:
    begun = history.run.begun
    for recovery in (stage for stage in history.stages if stage.round and not stage.is_hold):
        faults = history.faults_of(recovery.round)
        since = faults[0].begun - begun
        color = "tab:red" if any(fault.effect.data for fault in faults) else "tab:orange"
        axes.axvspan(since, recovery.begun - begun, color=color, alpha=0.18)
        if named:
            label = f"{recovery.round}"
            if len(history.rounds) <= _MAX_LABELS:
                label += f": {history.name_of(recovery.round)}"
            transform = axes.get_xaxis_transform()
            axes.text(since, 0.98, label, transform=transform, rotation=90, va="top", fontsize=8)


def _hatch_untimed(history: History, axes: Axes, *, named: bool) -> None:
    for period in Untimed(history).periods:
        since, until = (time - history.run.begun for time in period)
        axes.axvspan(since, until, fill=False, hatch="//", edgecolor="0.8", linewidth=0)
        if named:
            transform = axes.get_xaxis_transform()
            axes.text(since, 0.98, BEHIND, transform=transform, rotation=90, va="top", fontsize=8)


def _answered(history: History, op: Op) -> list[Call]:
    """Return the successful requests of one type, without the final check after the last fault."""
    return [call for call in history.of(op, Outcome.OK) if call.begun < _end(history)]


def _end(history: History) -> float:
    """Return the end of the last round, or infinity if the run broke off within one."""
    return inf if history.aborts else history.declared_until


def _rates(history: History, axes: Axes) -> None:
    for op, color in OPS.items():
        points = figures.rates(_answered(history, op), history.run.begun, STEP_S)
        axes.plot(*zip(*points, strict=True) if points else ([], []), color=color, label=op.value)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("answers per second")


def _times(history: History, axes: Axes) -> None:
    untimed = Untimed(history)
    for op, color in OPS.items():
        answered = _answered(history, op)
        calls = [call for call in answered if not untimed.overlaps(call.begun, call.ended)]
        times = [call.begun - history.run.begun for call in calls]
        latencies_ms = [(call.ended - call.begun) * 1e3 for call in calls if call.ended is not None]
        axes.plot(times, latencies_ms, ".", markersize=2, color=color, label=op.value)
    axes.set_yscale("log")
    axes.set_ylabel("answered after (ms)")


def _messages(history: History, axes: Axes) -> None:
    _each_server(history, axes, lambda load: load.messages_per_s)
    axes.set_ylabel("messages served per second")
    _legend(axes)


def _cpu(history: History, axes: Axes) -> None:
    _each_server(history, axes, lambda load: 100 * load.cores)
    axes.set_ylabel("CPU (% of a core)")


def _each_server(history: History, axes: Axes, value: Callable[[fleet.Interval], float]) -> None:
    """Plot a measure of each server's load during the rounds; the set-up would dwarf it."""
    since = history.rounds[0].ended if history.rounds else history.run.begun
    untimed = Untimed(history)
    for server in history.run.server_names:
        loads = fleet.intervals(history, server)
        shown = [load for load in loads if since <= load.until <= _end(history)]
        times = [load.until - history.run.begun for load in shown]
        values = [nan if untimed.overlaps(load.until) else value(load) for load in shown]
        axes.plot(times, values, linewidth=1, label=server)
    axes.set_ylim(bottom=0)


def _subscribed(history: History, axes: Axes) -> None:
    samples = [sample for sample in history.subscribed if sample.time <= _end(history)]
    times = [sample.time - history.run.begun for sample in samples]
    untimed = Untimed(history)
    counts = [nan if untimed.overlaps(sample.time) else sample.subscribed for sample in samples]
    axes.plot(times, counts, color="black")
    axes.set_ylim(0, 1.05 * history.run.clients)
    axes.set_ylabel("hosts subscribed")


def _flows(history: History, axes: Axes) -> None:
    flows = figures.data_flows(history)
    for number, log in enumerate(flows):
        bursts = log.bursts(until=log.last_passed() if history.finals else history.declared_until)
        times = [at - history.run.begun for burst in bursts for at in burst]
        axes.plot(times, [number] * len(times), "|", markersize=12, color="tab:red")
    axes.set_yticks(range(len(flows)), [log.flow.name for log in flows])
    axes.set_ylim(-0.5, max(1, len(flows)) - 0.5)
    axes.set_ylabel("packets lost")
