"""The command line of the benchmark runner."""

import asyncio
import importlib
import os
import platform
import signal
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
from wgmap.wg import kernel
from wgmap_cluster.config import MAX_RESPONDERS

NAMES = (
    "first_reply",
    "loss",
    "messages",
    "lookups",
    "responders",
    "hostile",
    "failover",
    "roaming",
    "throughput",
    "policy",
    "devices",
    "locks",
    "agent_scale",
    "server_scale",
    "overload",
    "growth",
    "fleet_pages",
    "customers",
    "commands",
    "engines",
    "large_cluster",
)
ALL = "all"
MISSED = 3  # the exit code of a measurement that has missed a target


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
    """Return the commit (with ``+`` if code was changed), today's date and this machine."""
    commit = _git("describe", "--always") or "unknown"
    # Results that were published a moment ago, and the pages made of them, change no measurement.
    if _git("status", "--porcelain", "--untracked-files=no", ":!bench/results", ":!*.md"):
        commit += "+"
    memory_gb = psutil.virtual_memory().total / 1e9
    machine = f"{psutil.cpu_count()} cores, {platform.machine()}, {memory_gb:.0f} GB"
    if asyncio.run(kernel.available()):
        machine += f", {samples.KERNEL_BACKEND}"
    return Origin(commit, datetime.now(UTC).date().isoformat(), machine)


def _git(*arguments: str) -> str:
    command = ["git", "-c", f"safe.directory={ROOT}", *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return result.stdout.strip()


def measure(benchmark: Benchmark, cases: Sequence[str], run: Run) -> Iterator[Record]:
    """Run the cases one after another, and put the name of its case in front of each sample."""
    origin = describe_origin()
    if not benchmark.only_counts:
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


def check_takes_responders(name: str, *, is_published: bool) -> None:
    """Raise UsageError unless a benchmark can be measured with several responders."""
    if is_published:
        raise click.UsageError("published results have one responder; leave out --responders")
    if name == ALL or not load(name).takes_responders:
        names = ", ".join(each for each in NAMES if load(each).takes_responders)
        raise click.UsageError(f"--responders needs one of these benchmarks: {names}")


def run_all(options: Sequence[str]) -> int:
    """Run every benchmark, even if some fail, and return the worst exit code.

    Each has a process of its own, so that none inherits the memory or the priority of another.
    """
    codes = {}
    for name in NAMES:
        click.echo(f"\n{name}")
        command = [sys.executable, "-m", "bench", name, *options]
        codes[name] = subprocess.run(command, cwd=ROOT, check=False).returncode
    missed = [name for name, code in codes.items() if code == MISSED]
    failed = [name for name, code in codes.items() if code not in (0, MISSED)]
    click.echo(f"\nmissed a target: {', '.join(missed) or 'none'}")
    click.echo(f"failed, and published nothing: {', '.join(failed) or 'none'}")
    if failed:
        return 1
    return MISSED if missed else 0


@click.command()
@click.argument("name", type=click.Choice([*NAMES, ALL]), required=False, metavar="[NAME]")
@click.option("--short", is_flag=True, help="Use tiny sizes, only to see that it works.")
@click.option("--case", "chosen", multiple=True, help="Run only this case; may be repeated.")
@click.option(
    "--responders",
    type=click.IntRange(1, MAX_RESPONDERS),
    default=1,
    help="Number of responders per server. Only results with one can be published.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=ROOT / "build/bench",
    help="Directory for NAME.csv and NAME.png. Default: build/bench.",
)
@click.option("--publish", is_flag=True, help="Also replace these cases in bench/results.")
@click.option("--replot", is_flag=True, help="Measure nothing; show the data in bench/results.")
def main(  # noqa: PLR0913  # one for each option
    *,
    name: str | None,
    short: bool,
    chosen: Sequence[str],
    responders: int,
    out: Path,
    publish: bool,
    replot: bool,
) -> None:
    """Run the benchmark NAME, or "all", as root. Without NAME, list the benchmarks.

    The exit code is 1 if a measurement failed, and 3 if it missed a target. Targets are not checked
    with --short or --replot.
    """
    if name is None:
        list_benchmarks()
        return
    if publish and (short or replot):
        raise click.UsageError("only a full measurement can be published")
    if responders != 1:
        check_takes_responders(name, is_published=publish or replot)
    if name == ALL:
        if chosen:
            raise click.UsageError("--case needs the name of one benchmark")
        flags = {"--short": short, "--publish": publish, "--replot": replot}
        sys.exit(run_all([f"--out={out.resolve()}", *(flag for flag in flags if flags[flag])]))
    benchmark = load(name)
    cases = select_cases(benchmark, chosen)
    out.mkdir(parents=True, exist_ok=True)
    stem = out / (name if responders == 1 else f"{name}-{responders}-responders")
    if replot:
        records = [record for record in samples.read_published(name) if record.top_case in cases]
    else:
        records = collect(
            measure(benchmark, cases, Run(short, responders)), stem.with_suffix(".csv")
        )
    if not records:
        raise click.ClickException("there are no samples of these cases")
    click.echo(report.format_table(records))
    draw(benchmark, records, stem.with_suffix(".png"))
    if publish:
        samples.replace_cases(samples.RESULTS / f"{name}.csv", records)
    if not short and not replot and not check_targets(benchmark, records):
        sys.exit(MISSED)


def draw(benchmark: Benchmark, records: Sequence[Record], path: Path) -> None:
    """Draw a benchmark's kind of plot, and print where it is."""
    if benchmark.x_metric:
        report.draw_lines(path, benchmark.summary, records, benchmark.x_metric, benchmark.y_unit)
    else:
        report.draw_plot(path, benchmark.summary, records)
    click.echo(f"plot: {path}", err=True)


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
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Like Ctrl-C, it removes the lab.
    main()
