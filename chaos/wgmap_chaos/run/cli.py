"""The commands ``wgmap-chaos run``, ``check``, ``runs`` and ``gaps``.

Each imports its modules only when it runs. They take about a second to load, which every
``wgmap-chaos lab`` would otherwise pay.
"""

# ruff: noqa: PLC0415

import os
import shlex
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import click

from wgmap.cli.program import PATH, print_result
from wgmap.errors import ConfigError, WgmapError
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.lab.cli import ENGINES
from wgmap_chaos.lab.errors import LabError

MAX_SHOWN = 10  # violations of one checker


class ViolationError(WgmapError):
    """A checker found violations, or had nothing to check."""


@click.command()
@click.option(
    "--scenario",
    "name",
    default="default",
    metavar="NAME",
    help="default, light, gateways, release, raft or etcd (servers only), or a TOML file.",
)
@click.option("--seed", type=int, help="Override the scenario's seed.")
@click.option("--engine", type=ENGINES, help="Override the servers' engine.")
@click.option("--servers", type=int, help="Override the number of servers.")
@click.option("--agents", type=int, help="Override the number of agents.")
@click.option("--minutes", type=float, help="Override the duration.")
@click.option(
    "--out", type=PATH, help="Output directory (default: .chaos/ENGINE-SEED-SERVERSxAGENTS)."
)
def run(name: str, out: Path | None, **overrides: float | str | None) -> None:
    """Run a scenario, check its history, and write a report."""
    from pydantic import ValidationError

    from wgmap_chaos.checkers import all as checkers
    from wgmap_chaos.history import file
    from wgmap_chaos.lab import priority
    from wgmap_chaos.report import ledger, writing
    from wgmap_chaos.run import runner, scenario

    settings = scenario.load(name).model_dump()
    settings["run"] |= {key: value for key, value in overrides.items() if value is not None}
    try:
        chosen = scenario.Scenario.model_validate(settings)
    except ValidationError as error:
        problem = error.errors()[0]
        raise ConfigError(f"--{problem['loc'][-1]}: {problem['msg']}") from error
    if os.geteuid():
        raise LabError("chaos needs root: network namespaces and WireGuard interfaces")
    size = f"{chosen.run.servers}x{chosen.run.agents}"
    out = out or Path(f".chaos/{chosen.run.engine}-{chosen.run.seed}-{size}")
    argv = ["wgmap-chaos", "run", "--scenario", name]
    for key in sorted(overrides):
        value = settings["run"][key]
        argv += [f"--{key}", f"{value:.15g}" if isinstance(value, float) else str(value)]
    try:
        with priority.favoured_session():  # It times the servers' answers.
            history = file.read(runner.run(chosen, out, shlex.join(argv)))
    except WgmapError as error:
        if (out / file.NAME).exists() and (partial := file.read(out / file.NAME)).runs:
            ledger.write(out / ledger.NAME, ledger.entry(partial, (), str(error).splitlines()[0]))
        raise
    results = checkers.check(history)
    writing.write(history, results, out)
    print(f"{text(results)}\nsee {out / writing.PAGE}")
    _require_held(results)


@click.command()
@click.argument("path", type=PATH, metavar="HISTORY")
@click.option("--out", type=PATH, help="Also write the report to this directory.")
def check(path: Path, out: Path | None) -> None:
    """Check a saved history again."""
    from wgmap_chaos.checkers import all as checkers
    from wgmap_chaos.history import file
    from wgmap_chaos.report import writing

    history = file.read(path)
    results = checkers.check(history)
    if out:
        out.mkdir(parents=True, exist_ok=True)
        writing.write(history, results, out)
    rows = [{**asdict(result), "held": result.held} for result in results]
    print_result(rows, text(results), indent=2)
    _require_held(results)


@click.command()
@click.argument("entries", type=PATH, nargs=-1, required=True)
def runs(entries: tuple[Path, ...]) -> None:
    """List runs and their verdicts, from their entry.jsonl files."""
    from wgmap_chaos.report import ledger, writing

    print(writing.run_table(ledger.read(entries)))


@click.command()
@click.argument("entries", type=PATH, nargs=-1, required=True)
def gaps(entries: tuple[Path, ...]) -> None:
    """Show the outage that each kind of fault caused, over many runs."""
    from wgmap_chaos.report import ledger, writing

    print(writing.gap_table(ledger.read(entries)))


COMMANDS = (run, check, runs, gaps)


def text(results: Sequence[Result]) -> str:
    """Format each checker's verdict and its first violations."""
    lines = []
    for result in results:
        lines.append(f"{result.checker:16} {result.word:10} {result.checked} {result.what}")
        lines += [f"    {violation}" for violation in result.broken[:MAX_SHOWN]]
        if len(result.broken) > MAX_SHOWN:
            lines.append(f"    and {len(result.broken) - MAX_SHOWN} more")
    return "\n".join(lines)


def _require_held(results: Sequence[Result]) -> None:
    failed = [result.checker for result in results if not result.held]
    if failed:
        raise ViolationError(f"not held: {', '.join(failed)}")
