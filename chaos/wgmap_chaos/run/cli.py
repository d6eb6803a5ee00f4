"""The commands ``wgmap-chaos run``, ``check``, ``runs`` and ``gaps``.

Each imports its modules only when it runs. They take about a second to load, which every
``wgmap-chaos lab`` would otherwise pay.
"""

# ruff: noqa: PLC0415

import os
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

import click

from wgmap.cli.program import PATH, print_result
from wgmap.errors import ConfigError, ExitCode, WgmapError
from wgmap_chaos.checkers.result import Result, Verdict, verdict_of
from wgmap_chaos.lab.cli import ENGINES


class ViolationError(WgmapError):
    """A checker found violations."""


class NotJudgedError(WgmapError):
    """No checker found a violation, but the run has done too little to tell."""

    exit_code = ExitCode.USAGE


@click.command()
@click.option(
    "--scenario",
    "name",
    default="default",
    metavar="NAME",
    help="default, fleet, gateways, shared-gateway, upgrade, release, raft or etcd (servers only),"
    " or a TOML file.",
)
@click.option("--seed", type=int, help="Override the scenario's seed.")
@click.option("--engine", type=ENGINES, help="Override the servers' engine.")
@click.option("--servers", type=int, help="Override the number of servers.")
@click.option("--responders", type=int, help="Override the number of responders per server.")
@click.option("--agents", type=int, help="Override the number of agents.")
@click.option("--hosts", type=int, help="Override the number of simulated hosts.")
@click.option("--tenants", type=int, help="Override the number of their tenants.")
@click.option("--minutes", type=float, help="Play further rounds for this long.")
@click.option("--rounds", metavar="NUMBERS", help="Play only these rounds, such as 7 or 1-20,33.")
@click.option("--list", "only_lists", is_flag=True, help="List the rounds, and play none.")
@click.option("--out", type=PATH, help="Output directory (default: .chaos/SCENARIO-ENGINE-SEED).")
def run(
    name: str,
    out: Path | None,
    rounds: str | None,
    *,
    only_lists: bool,
    **overrides: float | str | None,
) -> None:
    """Run a scenario, check its history, and write a report.

    The exit code is 0 if all promises held, 1 if one broke, and 2 if the run was not judged.
    """
    from wgmap_chaos.checkers import all as checkers
    from wgmap_chaos.report import writing
    from wgmap_chaos.run import scenario, schedule
    from wgmap_chaos.run.runner import Runner

    given = {key: value for key, value in overrides.items() if value is not None}
    chosen = scenario.load(name, **given)
    given.pop("minutes", None)
    if chosen.run.fleet:  # Another machine would choose another size.
        given |= {"hosts": chosen.load.clients, "tenants": chosen.load.tenants}
    command = _command(name, given | {"seed": chosen.run.seed})
    runner = Runner(chosen, command, () if rounds is None else schedule.parse_numbers(rounds))
    if only_lists:
        print("\n".join(f"round {each.number:2}: {each.name}" for each in runner.planned))
        return
    if os.geteuid():
        raise NotJudgedError("chaos needs root for its network namespaces; use `make chaos`")
    part = f"-rounds-{rounds[:40]}" if rounds else ""
    out = out or Path(f".chaos/{Path(name).stem}-{chosen.run.engine}-{chosen.run.seed}{part}")
    history = runner.run(out)
    results = checkers.check(history)
    report = writing.Report(history, results)
    report.write(out)
    print(f"\n{report.text()}")
    for abort in history.aborts:
        if rest := [each.number for each in runner.planned if each.number > abort.round > 0]:
            print(f"the rest: {command} ROUNDS={','.join(map(str, rest))}")
    print(f"report:  {(out / writing.PAGE).resolve().as_uri()}")
    print(f"picture: {(out / writing.PLOT).resolve().as_uri()}", flush=True)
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
    if not history.runs:
        raise ConfigError(f"{path} is no history: it lacks the first line of a run")
    results = checkers.check(history)
    report = writing.Report(history, results)
    if out:
        out.mkdir(parents=True, exist_ok=True)
        report.write(out)
    rows = [{**asdict(result), "broken": result.broken, "held": result.held} for result in results]
    print_result(rows, report.text(), indent=2)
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


def _command(name: str, settings: Mapping[str, object]) -> str:
    """Return the command that repeats a run."""
    variables = {"scenario": name, **settings}
    return shlex.join(
        ["make", "chaos", *(f"{key.upper()}={value}" for key, value in variables.items())]
    )


def _require_held(results: Sequence[Result]) -> None:
    verdict = verdict_of(results)
    names = ", ".join(result.checker for result in results if result.word is verdict)
    if verdict is Verdict.BROKEN:
        raise ViolationError(f"broken: {names}")
    if verdict is Verdict.NOT_JUDGED:
        fix = "remove the cause if it broke off, or else add rounds with MINUTES"
        raise NotJudgedError(f"not judged: the run did too little for {names}; {fix}")
