"""The table and the plot that the runner makes of any benchmark's samples."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.samples import Record, Series, Target, group

HEADER = ("case", "metric", "median", "min", "max", "unit", "ratio", "samples")
TEXT_COLUMNS = {"case", "metric", "unit"}
ROW_INCHES = 0.25
MAX_LINEAR_SPAN = 30  # a panel whose values differ by a larger factor gets a logarithmic axis


def format_table(records: Sequence[Record]) -> str:
    """Return a line for each case and metric, with the ratio of its median to its baseline's."""
    units = {sample.metric: sample.unit for sample, _ in records}
    baselines: dict[tuple[str, str], float] = {}
    rows: list[Sequence[str]] = [HEADER]
    for (case, metric), values in group(records).items():
        parent = case.rpartition("/")[0]
        baseline = baselines.setdefault((parent, metric), median(values))
        summary = map(_format_value, (median(values), min(values), max(values)))
        ratio = _format_ratio(median(values), baseline)
        rows.append((case, metric, *summary, units[metric], ratio, str(len(values))))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(_format_row(row, widths) for row in rows)


def format_target(target: Target, series: Series) -> str:
    """Return a line that says whether a target was met."""
    value = median(series[target.case, target.metric])
    baseline = median(series[target.baseline, target.metric])
    verdict = "met" if target.is_met(series) else "MISSED"
    alternative = f", or {target.always_met_up_to:g}" if target.always_met_up_to else ""
    limit = f"{target.max_ratio:g} times {_format_value(baseline)} ({target.baseline}){alternative}"
    if target.baseline == target.case:
        limit = f"{target.always_met_up_to:g}"
    measured = f"{target.case}: {target.metric} is {_format_value(value)}"
    return f"{verdict}: {measured}; the limit is {limit}"


def _format_row(row: Sequence[str], widths: Sequence[int]) -> str:
    cells = (
        cell.ljust(width) if title in TEXT_COLUMNS else cell.rjust(width)
        for title, cell, width in zip(HEADER, row, widths, strict=True)
    )
    return "  ".join(cells)


def _format_value(value: float) -> str:
    if math.isinf(value):
        return "lost"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _format_ratio(value: float, baseline: float) -> str:
    return f"{value / baseline:.2f}" if 0 < baseline < math.inf else "-"


def draw_plot(path: Path, title: str, records: Sequence[Record]) -> None:
    """Write a PNG file with a panel for each metric, a row for each case and a dot per sample."""
    units = {sample.metric: sample.unit for sample, _ in records}
    panels: dict[str, dict[str, list[float]]] = {metric: {} for metric in units}
    for (case, metric), values in group(records).items():
        panels[metric][case] = values
    heights = [1 + ROW_INCHES * len(cases) for cases in panels.values()]
    figure = Figure(figsize=(11, 0.5 + sum(heights)), layout="constrained")
    grid = figure.subplots(len(panels), squeeze=False, height_ratios=heights)
    for axes, (metric, cases) in zip(grid.flat, panels.items(), strict=True):
        _draw_panel(axes, cases)
        axes.set_xlabel(f"{metric} ({units[metric]})")
    figure.suptitle(title)
    figure.savefig(path, dpi=100)


def draw_lines(
    path: Path, title: str, records: Sequence[Record], x_metric: str, y_unit: str | None = None
) -> None:
    """Write a PNG file with the cases' medians of all metrics in one unit, over ``x_metric``.

    That unit is the one of ``x_metric``, or else ``y_unit``, with which the x-axis is logarithmic.
    """
    units = {sample.metric: sample.unit for sample, _ in records}
    series = group(records)
    cases = [case for case, metric in series if metric == x_metric]
    figure = Figure(figsize=(8, 5), layout="constrained")
    axes = figure.subplots()
    positions = [median(series[case, x_metric]) for case in cases]
    for metric, unit in units.items():
        if unit == (y_unit or units[x_metric]) and metric != x_metric:
            axes.plot(
                positions, [median(series[case, metric]) for case in cases], "o-", label=metric
            )
    axes.set(
        title=title, xlabel=f"{x_metric} ({units[x_metric]})", ylabel=y_unit or units[x_metric]
    )
    if y_unit:
        axes.set_xscale("log")
        axes.set_xticks(positions, map(_format_value, positions))
    else:
        axes.set_xlim(left=0)
    axes.set_ylim(bottom=0)
    axes.grid(visible=True, alpha=0.2)
    axes.legend()
    figure.savefig(path, dpi=100)


def _draw_panel(axes: Axes, cases: dict[str, list[float]]) -> None:
    colors: dict[str, str] = {}  # by the last element of the case, which is often a system
    plotted: list[float] = []
    for row, (case, values) in enumerate(cases.items()):
        color = colors.setdefault(case.rpartition("/")[2], f"C{len(colors)}")
        finite = [value for value in values if math.isfinite(value)]
        axes.plot(finite, [row] * len(finite), "o", color=color, alpha=0.5, markersize=5)
        axes.plot(median(values), row, "|", color="black", markersize=12)
        plotted += finite
    if plotted and 0 < min(plotted) < max(plotted) / MAX_LINEAR_SPAN:
        axes.set_xscale("log")
    else:
        axes.set_xlim(left=min([0, *plotted]))
    axes.set_yticks(range(len(cases)), list(_label_rows(cases)), fontsize="small")
    axes.set_ylim(len(cases) - 0.5, -0.5)
    axes.grid(visible=True, which="both", alpha=0.2)


def _label_rows(cases: dict[str, list[float]]) -> Iterator[str]:
    for case, values in cases.items():
        lost = sum(map(math.isinf, values))
        yield f"{case} ({lost} lost)" if lost else case
