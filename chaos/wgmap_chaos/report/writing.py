"""The report and the summary of one run, and the table of many."""

import base64
import html
import math
import statistics
from collections.abc import Iterable, Sequence
from pathlib import Path

from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.report import figures, ledger
from wgmap_chaos.report.ledger import Entry

PAGE = "report.html"
SUMMARY = "summary.md"
PLOT = "over-time.png"
Table = Sequence[Sequence[str]]  # the first row is the header
MAX_SHOWN = 20  # violations of one checker
_STYLE = (
    "body{font:15px sans-serif;max-width:1200px;margin:2em auto;padding:0 1em}"
    "table{border-collapse:collapse;margin:1em 0}td,th{border:1px solid #bbb;padding:.3em .6em;"
    "text-align:left}img{width:100%}pre{background:#eee;padding:.7em;overflow-x:auto}"
    ".held{background:#dfd}.BROKEN{background:#fcc}"
)


def write(history: History, results: Sequence[Result], out: Path) -> None:
    """Write page, summary and plot into a directory; raises OSError."""
    from wgmap_chaos.report import plots  # noqa: PLC0415  # slow, and only needed here

    plots.over_time(history, out / PLOT)
    ledger.write(out / ledger.NAME, ledger.entry(history, results))
    (out / SUMMARY).write_text(_markdown(history, results))
    (out / PAGE).write_text(_page(history, results, (out / PLOT).read_bytes()))


def gap_table(entries: Iterable[Entry]) -> str:
    """Return the failover gaps over many runs, as Markdown."""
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
    sizes = (f"{run.seed}", f"{run.servers}", f"{run.agents}", f"{run.minutes:g}")
    counts = (f"{run.load:.0f}", f"{entry.faults}", f"{entry.calls}")
    return (run.commit, run.engine, *sizes, *counts, ", ".join(failed) or "held")


# Tables


def _results(results: Sequence[Result]) -> Table:
    rows = [(result.checker, result.word, f"{result.checked} {result.what}") for result in results]
    return [("checker", "verdict", "looked at"), *rows]


def _latencies(history: History) -> Table:
    header = ("call", "calls", "unanswered", "median", "90 %", "99 %", "worst")
    rows = [
        (
            latency.op.value,
            f"{latency.calls}",
            f"{latency.unanswered}",
            *map(_ms, latency.quantiles_ms),
        )
        for latency in figures.latencies(history)
    ]
    return [header, *rows]


def _run_delays(history: History) -> Table:
    rows = [
        (role, f"{100 * statistics.median(parts):.0f} %", f"{100 * max(parts):.0f} %")
        for role, parts in sorted(figures.run_delays(history).items())
    ]
    return [("waiting for a core", "median", "worst"), *rows]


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
    )
    rows = [
        (summary.fault, f"{summary.times}", *(_pair(value) for value in summary.gaps.values()))
        for summary in figures.summaries(gaps)
    ]
    return [header, *rows]


def _violations(results: Sequence[Result]) -> list[str]:
    return [f"{result.checker}: {text}" for result in results for text in result.broken[:MAX_SHOWN]]


def _title(history: History) -> str:
    run = history.run
    sizes = f"{run.servers} servers ({run.engine}), {run.agents} agents"
    sizes += f", {run.clients} simulated clients"
    return f"Chaos: seed {run.seed}, {run.minutes:g} minutes, {sizes}, commit {run.commit}"


def _ms(value: float) -> str:
    return f"{value:.0f} ms" if value < 1000 else f"{value / 1000:.1f} s"


def _seconds(value: float) -> str:
    return "never" if math.isinf(value) else f"{value:.2f}"


def _pair(value: tuple[float, float] | None) -> str:
    return "" if value is None else f"{_seconds(value[0])} / {_seconds(value[1])}"


GAPS_LEGEND = (
    "Faults that came alone, in seconds: median / worst. Lookups, registers, refreshes: the longest"
    " time without an answer to anybody that overlaps the fault; the probes call at fixed"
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


def _markdown(history: History, results: Sequence[Result]) -> str:
    broken = "".join(f"- {text}\n" for text in _violations(results))
    return "\n".join(
        [
            f"# {_title(history)}\n",
            f"    {history.run.command}\n",
            _as_markdown(_results(results)),
            broken,
            f"![over time]({PLOT})\n",
            "## Latencies\n",
            _as_markdown(_latencies(history)),
            _as_markdown(_run_delays(history)),
            "## Failover\n",
            f"{GAPS_LEGEND}\n",
            _as_markdown(_gaps(figures.gaps(history))),
        ]
    )


def _page(history: History, results: Sequence[Result], picture: bytes) -> str:
    title = html.escape(_title(history))
    broken = "".join(f"<li>{html.escape(text)}</li>" for text in _violations(results))
    image = base64.b64encode(picture).decode()
    parts = [
        f"<!doctype html><meta charset=utf-8><title>{title}</title><style>{_STYLE}</style>",
        f"<h1>{title}</h1><pre>{html.escape(history.run.command)}</pre>",
        _as_html(_results(results)),
        f"<ul>{broken}</ul>" if broken else "",
        f'<img alt="over time" src="data:image/png;base64,{image}">',
        "<h2>Latencies</h2>",
        _as_html(_latencies(history)),
        _as_html(_run_delays(history)),
        f"<h2>Failover</h2><p>{GAPS_LEGEND}</p>",
        _as_html(_gaps(figures.gaps(history))),
    ]
    return "\n".join(parts) + "\n"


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
