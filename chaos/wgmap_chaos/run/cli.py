"""The command lines of ``wgmap-chaos run``, ``checker``, ``runs`` and ``gaps``."""

import argparse
import json
import os
import shlex
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from wgmap import config
from wgmap.errors import WgmapError
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history import file
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.report import ledger, writing
from wgmap_chaos.run import runner
from wgmap_chaos.run.scenario import Scenario

if TYPE_CHECKING:
    Groups = argparse._SubParsersAction[argparse.ArgumentParser]  # noqa: SLF001  # argparse names it no better

MAX_SHOWN = 10  # of one checker


class ViolationError(WgmapError):
    """A checker found violations, or had nothing to check."""


def add_commands(groups: "Groups") -> None:
    """Add the commands ``run``, ``checker``, ``runs`` and ``gaps``."""
    whole = groups.add_parser("run", help="chaos over the whole product, and a verdict")
    whole.add_argument("--scenario", type=Path, help="a TOML file; default: all faults")
    for name, kind in (("seed", int), ("servers", int), ("agents", int), ("minutes", float)):
        whole.add_argument(f"--{name}", type=kind, help="instead of the scenario's")
    whole.add_argument("--out", type=Path, help="default: .chaos/SEED-SERVERSxAGENTS")
    whole.set_defaults(run=_run)

    checker = groups.add_parser("check", help="check a saved history again")
    checker.add_argument("history", type=Path)
    checker.add_argument("--json", action="store_true")
    checker.add_argument("--out", type=Path, help="write the report there, too")
    checker.set_defaults(run=_check)

    runs = groups.add_parser("runs", help="what was run, and the verdicts, a line each")
    runs.add_argument("entries", type=Path, nargs="+", metavar="ENTRY")
    runs.set_defaults(run=_runs)

    gaps = groups.add_parser("gaps", help="how long nothing worked, over many runs")
    gaps.add_argument("entries", type=Path, nargs="+", metavar="ENTRY")
    gaps.set_defaults(run=_gaps)


def _run(options: argparse.Namespace) -> None:
    if os.geteuid():
        raise LabError("chaos needs root: network namespaces and WireGuard interfaces")
    scenario = _scenario(options)
    sizes = scenario.run
    out = options.out or Path(f".chaos/{sizes.seed}-{sizes.servers}x{sizes.agents}")
    try:
        history = file.read(runner.run(scenario, out, _command(options, scenario)))
    except WgmapError as error:
        _note(out, str(error))
        raise
    results = checkers.check(history)
    writing.write(history, results, out)
    print(f"{text(results)}\nsee {out / writing.PAGE}")
    _require_held(results)


def _note(out: Path, why: str) -> None:
    """Keep that a run broke off, if it had begun."""
    history = out / file.NAME
    if history.exists() and (begun := file.read(history)).runs:
        ledger.write(out / ledger.NAME, ledger.entry(begun, (), why.splitlines()[0]))


def _scenario(options: argparse.Namespace) -> Scenario:
    scenario = config.load(options.scenario, Scenario) if options.scenario else Scenario()
    names = ("seed", "servers", "agents", "minutes")
    given = {name: value for name in names if (value := getattr(options, name)) is not None}
    changed = {**scenario.model_dump(), "run": {**scenario.run.model_dump(), **given}}
    return Scenario.model_validate(changed)


def _command(options: argparse.Namespace, scenario: Scenario) -> str:
    """Return what does the same again."""
    argv = ["wgmap-chaos", "run"]
    if options.scenario:
        argv += ["--scenario", str(options.scenario)]
    for name in ("seed", "servers", "agents", "minutes"):
        argv += [f"--{name}", f"{getattr(scenario.run, name):.15g}"]
    return shlex.join(argv)


def _check(options: argparse.Namespace) -> None:
    history = file.read(options.history)
    results = checkers.check(history)
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        writing.write(history, results, options.out)
    print(_as_json(results) if options.json else text(results))
    _require_held(results)


def _gaps(options: argparse.Namespace) -> None:
    print(writing.gap_table(ledger.read(options.entries)))


def _runs(options: argparse.Namespace) -> None:
    print(writing.run_table(ledger.read(options.entries)))


def _require_held(results: Sequence[Result]) -> None:
    failed = [one.checker for one in results if not one.held]
    if failed:
        raise ViolationError(f"not held: {', '.join(failed)}")


def _as_json(results: Sequence[Result]) -> str:
    shown: list[dict[str, Any]] = [{**asdict(one), "held": one.held} for one in results]
    return json.dumps(shown, indent=2)


def text(results: Sequence[Result]) -> str:
    """Say in lines what the checkers found."""
    lines = []
    for one in results:
        lines.append(f"{one.checker:16} {one.word:10} {one.checked} {one.what}")
        lines += [f"    {broken}" for broken in one.broken[:MAX_SHOWN]]
        if len(one.broken) > MAX_SHOWN:
            lines.append(f"    and {len(one.broken) - MAX_SHOWN} more")
    return "\n".join(lines)
