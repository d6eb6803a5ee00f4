"""The report and the summary of one run, and the table of many."""

import base64
import html
import math
import statistics
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from wgmap_chaos.checkers.result import Result, verdict_of
from wgmap_chaos.history.history import History
from wgmap_chaos.history.lateness import BEHIND_S
from wgmap_chaos.history.records import Run
from wgmap_chaos.report import figures, fleet, ledger
from wgmap_chaos.report.fleet import FleetRound, Phases
from wgmap_chaos.report.ledger import Entry

PAGE = "report.html"
SUMMARY = "summary.md"
PLOT = "over-time.png"
Table = Sequence[Sequence[str]]  # the first row is the header
NOT_TIMED = "not timed"
MAX_SHOWN = 10  # violations of one round
_STYLE = (
    "body{font:15px sans-serif;max-width:1200px;margin:2em auto;padding:0 1em}"
    "table{border-collapse:collapse;margin:1em 0}td,th{border:1px solid #bbb;padding:.3em .6em;"
    "text-align:left}img{width:100%}pre{background:#eee;padding:.7em;overflow-x:auto}"
    ".held{background:#dfd}.BROKEN{background:#fcc}"
)


class Report:
    """The tables of one run, as text for a terminal, and as files."""

    def __init__(self, history: History, results: Sequence[Result]) -> None:
        self._history = history
        self._results = results
        self._title = _title(history, results)
        self._findings = "".join(f"{line}\n" for line in findings(history, results))
        self._times = _timings(history), _counts(history)
        self._fleet = fleet.rounds(history)

    def text(self) -> str:
        """Return the operations' durations, the verdicts and the failed rounds, as text."""
        parts = list(map(_as_text, self._times))
        if self._fleet:
            parts += map(_as_text, _fleet_tables(self._fleet))
            parts.append(f"{_punctuality(self._fleet)}\n")
        parts.append(_as_text(_results(self._results)))
        return "\n".join((*parts, f"{self._findings}verdict: {verdict_of(self._results)}"))

    def write(self, out: Path) -> None:
        """Write page, summary and plot into a directory; raises OSError."""
        from wgmap_chaos.report import plots  # noqa: PLC0415  # slow, and only needed here

        plots.over_time(self._history, out / PLOT)
        entry = ledger.entry(self._history, self._results)
        ledger.write(out / ledger.NAME, entry)
        times = *self._times, _machine(self._history)
        (out / SUMMARY).write_text(self._markdown(times, _gaps(entry.gaps)))
        (out / PAGE).write_text(self._page(times, _gaps(entry.gaps), (out / PLOT).read_bytes()))

    def _markdown(self, times: Sequence[Table], gaps: Table) -> str:
        parts = [
            f"# {self._title}\n",
            f"    {self._history.run.command}\n",
            _as_markdown(_results(self._results)),
            textwrap.indent(self._findings, "    "),
            f"![over time]({PLOT})\n",
            f"## Fleet\n\n{FLEET_LEGEND}\n\n{fleet_markdown(self._fleet)}" if self._fleet else "",
            f"## Times\n\n{TIMES_LEGEND}\n",
            *map(_as_markdown, times),
            f"## Outages\n\n{GAPS_LEGEND}\n",
            _as_markdown(gaps),
        ]
        return "\n".join(parts)

    def _page(self, times: Sequence[Table], gaps: Table, picture: bytes) -> str:
        title = html.escape(self._title)
        image = base64.b64encode(picture).decode()
        parts = [
            f"<!doctype html><meta charset=utf-8><title>{title}</title><style>{_STYLE}</style>",
            f"<h1>{title}</h1><pre>{html.escape(self._history.run.command)}</pre>",
            _as_html(_results(self._results)),
            f"<pre>{html.escape(self._findings)}</pre>" if self._findings else "",
            f'<img alt="over time" src="data:image/png;base64,{image}">',
            self._fleet_html() if self._fleet else "",
            f"<h2>Times</h2><p>{TIMES_LEGEND}</p>",
            *map(_as_html, times),
            f"<h2>Outages</h2><p>{GAPS_LEGEND}</p>",
            _as_html(gaps),
        ]
        return "\n".join(parts) + "\n"

    def _fleet_html(self) -> str:
        tables = "".join(map(_as_html, _fleet_tables(self._fleet)))
        return f"<h2>Fleet</h2><p>{FLEET_LEGEND}</p>{tables}<p>{_punctuality(self._fleet)}</p>"


def fleet_markdown(rounds: Sequence[FleetRound]) -> str:
    """Return the tables of a run with a fleet as Markdown, and whether its crowd kept up."""
    return "\n".join((*map(_as_markdown, _fleet_tables(rounds)), f"{_punctuality(rounds)}\n"))


def describe_lab(run: Run) -> str:
    """Return the numbers of a run's servers, agents and simulated clients, in words."""
    servers = f"{run.servers} servers ({run.engine})"
    if run.fleet is None:
        return f"{servers}, {run.agents} agents, {run.clients} simulated clients"
    return (
        f"{servers} with {run.fleet.responders} responders each, {run.agents} agents,"
        f" {run.clients:,} simulated hosts in {run.fleet.tenants:,} tenants,"
        f" all on {run.fleet.cores} cores"
    )


def gap_table(entries: Iterable[Entry]) -> str:
    """Return the outage durations by fault type over many runs, as a Markdown table."""
    return _as_markdown(_gaps(gap for entry in entries for gap in entry.gaps))


def run_table(entries: Iterable[Entry]) -> str:
    """Return the parameters and verdict of each run, as a Markdown table."""
    header = (
        "commit",
        "engine",
        "seed",
        "servers",
        "agents",
        "minutes",
        "load",
        "faults",
        "calls",
        "verdict",
    )
    return _as_markdown([header, *map(_run_row, entries)])


def _run_row(entry: Entry) -> Sequence[str]:
    run = entry.run
    failed = [
        f"{result.checker}: {result.word}" for result in entry.results if result.word != "held"
    ]
    failed += [f"broke off: {entry.broke_off}"] if entry.broke_off else []
    sizes = (f"{run.seed}", f"{run.servers}", f"{run.agents}", f"{entry.minutes:.0f}")
    counts = (f"{run.load:.0f}", f"{entry.faults}", f"{entry.calls}")
    return (run.commit, run.engine, *sizes, *counts, ", ".join(failed) or "held")


# Tables


def _results(results: Sequence[Result]) -> Table:
    rows = [
        (result.checker, result.word, f"{result.minimum}", f"{result.checked} {result.what}")
        for result in results
    ]
    return [("checker", "verdict", "minimum", "checked"), *rows]


def _timings(history: History) -> Table:
    rows = [
        (
            timing.operation,
            f"{timing.count}",
            f"{timing.failed}",
            _ms(1e3 * timing.median_s),
            _ms(1e3 * timing.worst_s),
            "" if timing.cpu_wait is None else _percent(timing.cpu_wait),
        )
        for timing in figures.timings(history)
    ]
    return [("operation", "count", "failed", "median", "worst", "wait for a core then"), *rows]


def _counts(history: History) -> Table:
    return [("event", "count"), *((name, f"{n}") for name, n in figures.counts(history).items())]


def _machine(history: History) -> Table:
    shares = defaultdict[str, list[float]](list)
    for load in history.loads:
        shares["CPU in use"].append(load.cpu_percent / 100)
        shares["load shed"].append(1 - load.share)
    for wait in sorted(figures.cpu_waits(history)):
        shares[f"wait for a core: {wait.role}"].append(wait.share)
    rows = [
        (name, _percent(statistics.median(each)), _percent(max(each)))
        for name, each in shares.items()
    ]
    return [("machine", "median", "worst"), *rows]


def _gaps(gaps: Iterable[figures.Gap]) -> Table:
    header = (
        "fault",
        "times",
        "client late",
        "lookups",
        "registers",
        "refreshes",
        "first contacts",
        "data flows",
        "repeated handshakes",
    )
    rows = [
        (
            summary.fault,
            f"{summary.times}",
            *(_pair(value) for value in summary.gaps.values()),
            f"{summary.repeated_handshakes}",
        )
        for summary in figures.summaries(gaps)
    ]
    return [header, *rows]


def _fleet_tables(rounds: Sequence[FleetRound]) -> list[Table]:
    """Return the table of the hosts' service in each round, and that of the servers' load."""
    header = (
        "round",
        "peers: mean / fewest",
        "crowd late",
        "lookups' pause",
        "fewest subscribed",
        "all subscribed after",
    )
    tables: list[Table] = [[header, *map(_service_row, rounds)]]
    if timed := [each for each in rounds if not each.is_behind]:
        rows = [("before / during / after", "load", *(each.server for each in timed[0].servers))]
        for each in timed:
            messages = (_phases(burden.messages_per_s) for burden in each.servers)
            cpu = (_phases(burden.cores, 100) for burden in each.servers)
            rows.append((f"{each.number}: {each.fault}", "messages/s", *messages))
            rows.append(("", "CPU %", *cpu))
        tables.append(rows)
    return tables


def _service_row(played: FleetRound) -> Sequence[str]:
    name = f"{played.number}: {played.fault} ({', '.join(played.victims)})"
    peers = f"{played.mean_peers:.1f} / {played.fewest_peers}"
    conditions = name, peers, f"{played.crowd_late_s:.2f} s"
    if played.is_behind:
        return (*conditions, *3 * [NOT_TIMED])
    fewest = played.fewest_subscribed
    return (
        *conditions,
        "" if played.pause_s is None else f"{played.pause_s:.2f} s",
        # Rounding down, so that 100 % means every host.
        "" if fewest is None else f"{math.floor(100 * fewest)} %",
        "never" if played.subscribed_after_s is None else f"{played.subscribed_after_s:.0f} s",
    )


def _phases(phases: Phases, factor: float = 1) -> str:
    values = phases.before, phases.during, phases.after
    return " / ".join(f"{factor * value:.0f}" for value in values)


def _punctuality(rounds: Sequence[FleetRound]) -> str:
    """Say whether the simulated hosts kept to their timers, and so made the claimed load."""
    behind = [f"{each.number}" for each in rounds if each.is_behind]
    if not behind:
        return f"The crowd kept to its timers within {BEHIND_S:g} s."
    return (
        f"The crowd FELL BEHIND its timers by more than {BEHIND_S:g} s in round"
        f" {', '.join(behind)}. The load was then lower than claimed, so the report has no times"
        " of that: use an idle machine, or fewer HOSTS."
    )


def findings(history: History, results: Sequence[Result]) -> list[str]:
    """Return the lines that explain a verdict, with the command that repeats each failed round."""
    lines = [f"left out: {fault}" for fault in history.run.left_out]
    lines += [f"the run broke off: {abort.error}" for abort in history.aborts if not abort.is_stuck]
    by_round = defaultdict[int, list[str]](list)
    for result in results:
        for text, at in result.violations:
            by_round[_round_at(history, at)].append(f"{result.checker}: {text}")
    for number, texts in sorted(by_round.items()):
        names = history.name_of(number)
        lines.append(f"round {number} failed: {names}" if number else "in no particular round:")
        lines += [f"    {text}" for text in texts[:MAX_SHOWN]]
        if len(texts) > MAX_SHOWN:
            lines.append(f"    and {len(texts) - MAX_SHOWN} more")
        lines.append(f"    repeat it: {history.run.command}{f' ROUNDS={number}' if number else ''}")
    return lines


def _round_at(history: History, at: float | None) -> int:
    if at is None:
        return 0
    broken_off = history.aborts[0].round if history.aborts else 0
    return next((played.number for played in history.rounds if at <= played.ended), broken_off)


def _title(history: History, results: Sequence[Result]) -> str:
    run = history.run
    sizes = describe_lab(run)
    return f"Chaos: {verdict_of(results)}; seed {run.seed}, {sizes}, commit {run.commit}"


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def _ms(value: float) -> str:
    return f"{value:.0f} ms" if value < 1000 else f"{value / 1000:.1f} s"


def _seconds(value: float) -> str:
    return "never" if math.isinf(value) else f"{value:.2f}"


def _pair(value: tuple[float, float] | None) -> str:
    return "" if value is None else f"{_seconds(value[0])} / {_seconds(value[1])}"


TIMES_LEGEND = (
    "No time is part of the verdict. The times include outages, in which operations also fail. The"
    " last column is the share of its time that the most starved daemon waited for a core during"
    " the worst operation."
)
FLEET_LEGEND = (
    "The pause is the longest time without an answer to the probes' lookups, and never less than"
    " their interval. A host is subscribed while two live servers, or the only one, would tell it"
    " of each peer's move; the time until all are counts from the heal. A server's load is the mean"
    " just before the fault, while that is held, and from the heal to the round's end. CPU is in"
    " percent of one core, for all its processes and wireguard-go."
)
GAPS_LEGEND = (
    "Each kind of round, in seconds: median / worst. Lookups, registers, refreshes: the longest"
    " time without an answer to anybody that ends in the round; the probes call at fixed"
    " intervals, and how late they were themselves comes first. First contacts: the slowest that"
    " was begun in it. Data flows: the longest run of lost packets."
)

# Output formats


def _as_markdown(table: Table) -> str:
    header, *rows = table
    lines = [_row(header), "|" + "---|" * len(header), *map(_row, rows)]
    return "\n".join(lines) + "\n"


def _row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _as_text(table: Table) -> str:
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = ("  ".join(map(str.ljust, row, widths)).rstrip() for row in table)
    return "\n".join(lines) + "\n"


def _as_html(table: Table) -> str:
    header, *rows = table
    lines = ["<tr>" + "".join(f"<th>{html.escape(cell)}</th>" for cell in header) + "</tr>"]
    for row in rows:
        cells = "".join(
            f'<td class="{html.escape(cell) if cell in ("held", "BROKEN") else ""}">'
            f"{html.escape(cell)}</td>"
            for cell in row
        )
        lines.append(f"<tr>{cells}</tr>")
    return f"<table>{''.join(lines)}</table>"
