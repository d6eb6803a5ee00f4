"""Mutation testing: insert one bug at a time into a copy of the product, and run its checks.

::

    mutants.py log [WORDS]      the replicated log: its unit tests and its simulation
    mutants.py tests [WORDS]    the whole product: the tests of `make test` that are named
    mutants.py chaos [WORDS]    the same faults: the checkers of chaos

``scripts/mutants`` defines each mutant and the check that must catch it. WORDS select mutants by
name. The exit code is 1 if a mutant survives.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FAULTS = ROOT / "scripts/mutants"
PACKAGES = ("cluster", "agent", "common", "chaos")
PYTHON = ROOT / ".venv/bin/python"
SLOWNESS = float(os.environ.get("WGMAP_TIME_SCALE", "1"))  # 5 on a busy machine
LOG_SEEDS = 60
LOG_S = 120 * SLOWNESS
TEST_S = 300 * SLOWNESS
CHAOS_RESULTS = ROOT / ".chaos/mutants.jsonl"
CHAOS_SEEDS = (1, 2)  # whether a fault hurts is a matter of luck
CHAOS_S = 900 * SLOWNESS
# A short scenario with little load is enough to expose a mutant.
SCENARIO = """
[run]
warm_s = 5.0
[load]
clients = 60
askers = 8
registers = 12.0
probes = 5.0
[bounds]
converge_s = 25.0
[faults]
kinds = {kinds}
hold_s = [3.0, 6.0]
calm_s = [1.0, 3.0]
"""


class BrokenError(Exception):
    """A run failed for another reason, so it gives no verdict on the mutant."""


@dataclass(frozen=True)
class Mutant:
    """``old`` becomes ``new``; the other fields are described in the files of scripts/mutants."""

    name: str
    file: str = ""
    old: str = ""
    new: str = ""
    test: str = ""
    servers: int = 3
    checker: str = ""
    kinds: Sequence[str] = ()
    minutes: float = 0.7


UNCHANGED = "the product as it is"


@contextmanager
def mutated(mutant: Mutant) -> Iterator[tuple[Path, Mapping[str, str]]]:
    """Yield a directory with the mutated packages, and an environment that imports them."""
    with tempfile.TemporaryDirectory(prefix="wgmap-mutant-") as directory:
        base = Path(directory)
        for package in PACKAGES:
            shutil.copytree(ROOT / package, base / package)
        if mutant.file:
            path = base / mutant.file
            source = path.read_text()
            if (count := source.count(mutant.old)) != 1:
                raise BrokenError(f"its lines are in {mutant.file} {count} times, not once")
            path.write_text(source.replace(mutant.old, mutant.new))
        paths = [*(base / package for package in PACKAGES), ROOT / "tests"]
        yield base, {**os.environ, "PYTHONPATH": ":".join(map(str, paths))}


def execute(
    *argv: str | Path, env: Mapping[str, str], timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Run a program and capture its output. Raises BrokenError on timeout."""
    try:
        return subprocess.run(  # noqa: S603  # our own programs, and git
            argv, cwd=ROOT, env=env, capture_output=True, text=True, timeout=timeout_s, check=False
        )
    except subprocess.TimeoutExpired:
        raise BrokenError(f"no verdict within {timeout_s:.0f} s") from None


def by_log(mutant: Mutant) -> str | None:
    """Return the test that fails, or the simulation's violation, or None."""
    text = _log_fault(mutant)
    if not mutant.file:
        return None if text else "holds"
    return text


def _log_fault(mutant: Mutant) -> str | None:
    with mutated(mutant) as (_, env):
        if mutant.test:
            test = f"tests/unit/cluster/log/raft/{mutant.test}"
            done = execute(PYTHON, "-m", "pytest", "-qx", test, env=env, timeout_s=LOG_S)
            return mutant.test if done.returncode else None
        sizes = ("--seed", "1", "--seeds", str(LOG_SEEDS), "--servers", str(mutant.servers))
        done = execute(PYTHON, "-m", "support.sim.raft", *sizes, env=env, timeout_s=LOG_S)
        if not done.returncode:
            return None
        last_line = done.stderr.strip().splitlines()[-1]
        return last_line.partition("Error: ")[2] or last_line  # An exception may have no message.


def by_tests(mutant: Mutant) -> str | None:
    """Run the mutant's quick tests, and return the first that fails, or None."""
    with mutated(mutant) as (_, env):
        argv = (PYTHON, "-m", "pytest", "-x", "-m", "not slow", mutant.test)
        done = execute(*argv, env=env, timeout_s=TEST_S)
    failed = re.search(r"^(?:FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE)
    if done.returncode and not failed:
        raise BrokenError(f"{mutant.test} broke off: {done.stdout[-300:]}{done.stderr[-300:]}")
    return failed[1] if failed else None


def by_chaos(mutant: Mutant) -> str | None:
    """Return what the mutant's checker reported, with the first seed that shows a violation."""
    for seed in CHAOS_SEEDS if mutant.checker else CHAOS_SEEDS[:1]:
        began = time.monotonic()
        with mutated(mutant) as (base, env):
            text = _checked(mutant, seed, base, env)
        _note(mutant, seed, text, time.monotonic() - began)
        if text is not None:
            return text
    return None


def _checked(mutant: Mutant, seed: int, base: Path, env: Mapping[str, str]) -> str | None:
    (base / "scenario.toml").write_text(SCENARIO.format(kinds=json.dumps(list(mutant.kinds))))
    program = ROOT / ".venv/bin/wgmap-chaos"
    options = ("--scenario", base / "scenario.toml", "--seed", str(seed), "--out", base / "out")
    sizes = ("--servers", "3", "--agents", "3", "--minutes", str(mutant.minutes))
    done = execute(program, "run", *options, *sizes, env=env, timeout_s=CHAOS_S)
    if not (base / "out/report.html").exists():
        raise BrokenError(f"the run broke off: {done.stderr.strip()[-300:]}")
    history = base / "out/history.jsonl"
    done = execute(program, "check", history, "--json", env=os.environ, timeout_s=CHAOS_S)
    results = json.loads(done.stdout)
    broken = [
        one["broken"][0] for one in results if one["checker"] == mutant.checker and one["broken"]
    ]
    if not mutant.checker and all(one["held"] for one in results):
        return "holds"
    return str(broken[0]) if broken else None


def _note(mutant: Mutant, seed: int, text: str | None, duration_s: float) -> None:
    """Append the verdict to the results file."""
    describe = ("git", "describe", "--always", "--dirty", "--abbrev=9")
    commit = execute(*describe, env=os.environ, timeout_s=10).stdout.strip()
    result = {
        "commit": commit,
        "mutant": mutant.name,
        "checker": mutant.checker,
        "seed": seed,
        "duration_s": round(duration_s),
        "text": text,
    }
    CHAOS_RESULTS.parent.mkdir(exist_ok=True)
    with CHAOS_RESULTS.open("a") as file:
        file.write(json.dumps(result) + "\n")


def chosen(by: str) -> list[Mutant]:
    """Return the mutants of a suite, preceded by control runs that change nothing."""
    table = tomllib.loads((FAULTS / ("log.toml" if by == "log" else "product.toml")).read_text())
    mutants = [Mutant(**row) for row in table["mutant"]]
    match by:
        case "log":
            return [Mutant(UNCHANGED), Mutant(UNCHANGED, test="test_defects.py"), *mutants]
        case "chaos":
            checked = [one for one in mutants if one.checker]
            kinds = sorted({kind for one in checked for kind in one.kinds})
            return [Mutant(UNCHANGED, kinds=kinds, minutes=2.0), *checked]
        case _:
            return mutants


NOTICING = {"log": by_log, "tests": by_tests, "chaos": by_chaos}


def main(by: str, *words: str) -> int:
    """Run the mutants whose names contain any of the words, or all. Return the exit code."""
    survived = 0
    for mutant in chosen(by):
        if words and not any(word in mutant.name for word in words):
            continue
        try:
            text = NOTICING[by](mutant)
        except BrokenError as error:
            text = f"ERROR: {error}"
        survived += text is None or text.startswith("ERROR")
        sys.stdout.write(f"{mutant.name:50} {text or 'SURVIVES'}\n")
        sys.stdout.flush()
    return 1 if survived else 0


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in NOTICING:
        sys.exit(__doc__)
    sys.exit(main(*sys.argv[1:]))
