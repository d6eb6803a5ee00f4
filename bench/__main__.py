"""The command line of the benchmark runner."""

import importlib
import os
import platform
import subprocess
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click
import psutil

from bench import report, samples
from bench.runner import ROOT, Benchmark, Run
from bench.samples import Origin, Record
from wgmap.errors import WgmapError

NAMES = (
    "first_reply",
    "lookups",
    "hostile",
    "registrations",
    "failover",
    "roaming",
    "throughput",
    "policy",
    "devices",
    "agent_scale",
    "server_scale",
    "growth",
    "fleet_pages",
    "engines",
)


def load(name: str) -> Benchmark:
    """Import the module of a benchmark and return its ``BENCHMARK``."""
    benchmark: Benchmark = importlib.import_module(f"bench.{name}").BENCHMARK
    return benchmark


def list_benchmarks() -> None:
    """Print each benchmark with its summary and its cases."""
    for name in NAMES:
        benchmark = load(name)
        click.echo(f"{name:<15}{benchmark.summary}")
        click.echo(f"{'':<15}cases: {'; '.join(benchmark.cases)}")


def describe_origin() -> Origin:
    """Return the commit (with ``+`` if files were changed), today's date and this machine."""
    command = ["git", "-c", f"safe.directory={ROOT}", "describe", "--always", "--dirty=+"]
    described = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    commit = described.stdout.strip() or "unknown"
    memory_gb = psutil.virtual_memory().total / 1e9
    machine = f"{psutil.cpu_count()} cores, {platform.machine()}, {memory_gb:.0f} GB"
    return Origin(commit, datetime.now(UTC).date().isoformat(), machine)


def measure(benchmark: Benchmark, cases: Sequence[str], run: Run) -> Iterator[Record]:
    """Run the cases one after another, and put the name of its case in front of each sample."""
    origin = describe_origin()
    run.prioritize()
    for case in cases:
        click.echo(f"measuring: {case}", err=True)
        for sample in benchmark.cases[case](run):
            yield Record(sample._replace(case=f"{case}/{sample.case}"), origin)


def check_targets(benchmark: Benchmark, records: Sequence[Record]) -> bool:
    """Print the verdict on each target that was measured, and return whether all were met."""
    series = samples.group(records)
    targets = [target for target in benchmark.targets if target.was_measured(series)]
    for target in targets:
        click.echo(report.format_target(target, series))
    return all(target.is_met(series) for target in targets)


def select_cases(benchmark: Benchmark, chosen: Sequence[str]) -> Sequence[str]:
    """Return the chosen cases, or all if none was chosen. Raises UsageError."""
    for case in chosen:
        if case not in benchmark.cases:
            raise click.UsageError(f"no case {case!r}; choose from: {'; '.join(benchmark.cases)}")
    return chosen or list(benchmark.cases)


@click.command()
@click.argument("name", type=click.Choice(NAMES), required=False, metavar="[NAME]")
@click.option("--short", is_flag=True, help="Use tiny sizes, only to see that it works.")
@click.option("--case", "chosen", multiple=True, help="Run only this case; may be repeated.")
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=ROOT / "build/bench",
    help="Directory for NAME.csv and NAME.png. Default: build/bench.",
)
@click.option("--publish", is_flag=True, help="Also replace these cases in bench/results.")
@click.option("--replot", is_flag=True, help="Measure nothing; show the data in bench/results.")
def main(
    *, name: str | None, short: bool, chosen: Sequence[str], out: Path, publish: bool, replot: bool
) -> None:
    """Run the benchmark NAME as root, or list the benchmarks.

    The exit code is 1 if the measurement failed or missed a target. Targets are not checked with
    --short or --replot.
    """
    if name is None:
        list_benchmarks()
        return
    if publish and (short or replot):
        raise click.UsageError("only a full measurement can be published")
    benchmark = load(name)
    cases = select_cases(benchmark, chosen)
    out.mkdir(parents=True, exist_ok=True)
    if replot:
        records = [record for record in samples.read_published(name) if record.top_case in cases]
    else:
        records = collect(measure(benchmark, cases, Run(short=short)), out / f"{name}.csv")
    if not records:
        raise click.ClickException("there are no samples of these cases")
    click.echo(report.format_table(records))
    report.draw_plot(out / f"{name}.png", benchmark.summary, records)
    click.echo(f"plot: {out / name}.png", err=True)
    if publish:
        samples.replace_cases(samples.RESULTS / f"{name}.csv", records)
    if not short and not replot and not check_targets(benchmark, records):
        sys.exit(1)


def collect(measurement: Iterator[Record], path: Path) -> list[Record]:
    """Run a measurement to its end, and save its records even if it fails or is interrupted."""
    if os.geteuid() != 0:
        raise click.ClickException("benchmarks need root, for namespaces and process priorities")
    records: list[Record] = []
    try:
        for record in measurement:
            records.append(record)  # noqa: PERF402  # list() would lose them after an error
    except WgmapError as error:
        raise click.ClickException(f"the measurement failed: {error}") from error
    finally:
        samples.write_csv(path, records)
    return records


if __name__ == "__main__":
    main()
