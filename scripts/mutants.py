"""Mutation testing: insert one bug at a time into a copy of the product, and run its checks.

::

    mutants.py log [WORDS]      mutants of the replicated log, against its tests and simulation
    mutants.py tests [WORDS]    mutants of the whole product, against the tests that CI runs
    mutants.py chaos [WORDS]    mutants of the whole product, against the chaos harness's checkers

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
DEFINITIONS = ROOT / "scripts/mutants"
PACKAGES = ("cluster", "agent", "common", "chaos")
PYTHON = ROOT / ".venv/bin/python"
TIME_SCALE = float(os.environ.get("WGMAP_TIME_SCALE", "1"))  # multiplies timeouts; 5 when busy
PYTEST_FAILED = 1  # Other exit codes mean that the tests did not run.
LOG_SEEDS = 60
LOG_TIMEOUT_S = 120 * TIME_SCALE
TEST_TIMEOUT_S = 300 * TIME_SCALE
CHAOS_RESULTS = ROOT / ".chaos/mutants.jsonl"
CHAOS_SEEDS = (1, 2)  # A single seed may not trigger the bug.
CHAOS_TIMEOUT_S = 900 * TIME_SCALE
# Only the load that these mutants need. With many clients, a lost write is not soon overwritten.
SCENARIO = """
[run]
shared_gateway = {shared_gateway}
[load]
clients = 150
askers = 8
registers = 16.0
hostile = 0.0
access = 0.0
probes = 0.0
[faults]
kinds = {kinds}
hold_s = [3.0, 6.0]
"""


class BrokenError(Exception):
    """A run failed for another reason, so it gives no verdict on the mutant."""


@dataclass(frozen=True)
class Mutant:
    """A bug that replaces ``old`` with ``new`` in ``file``; without a file, a control run.

    The files in scripts/mutants describe the other fields.
    """

    name: str
    file: str = ""
    old: str = ""
    new: str = ""
    test: str = ""
    servers: int = 3
    checker: str = ""
    kinds: Sequence[str] = ()
    minutes: float = 0.0


UNCHANGED = "the product as it is"  # the name of a control run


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


def run_log_checks(mutant: Mutant) -> str | None:
    """Return the failed test or the simulation's violation, or None if the mutant survives.

    A control run must pass instead: it returns "holds" if it does, and None otherwise.
    """
    failure = _find_log_failure(mutant)
    if not mutant.file:
        return None if failure else "holds"
    return failure


def _find_log_failure(mutant: Mutant) -> str | None:
    with mutated(mutant) as (_, env):
        if mutant.test:
            test = f"tests/unit/cluster/log/raft/{mutant.test}"
            process = execute(PYTHON, "-m", "pytest", "-qx", test, env=env, timeout_s=LOG_TIMEOUT_S)
            if process.returncode not in (0, PYTEST_FAILED):
                raise BrokenError(f"{mutant.test} broke off: {process.stdout[-300:]}")
            return mutant.test if process.returncode else None
        sizes = ("--seed", "1", "--seeds", str(LOG_SEEDS), "--servers", str(mutant.servers))
        process = execute(
            PYTHON, "-m", "support.sim.raft", *sizes, env=env, timeout_s=LOG_TIMEOUT_S
        )
        if not process.returncode:
            return None
        last_line = process.stderr.strip().splitlines()[-1]
        return last_line.partition("Error: ")[2] or last_line  # An exception may have no message.


def run_tests(mutant: Mutant) -> str | None:
    """Run those of the mutant's tests that CI runs, and return the first that fails, or None."""
    with mutated(mutant) as (_, env):
        options = ("-x", "-m", "not drill", "--hypothesis-profile=verdict")
        argv = (PYTHON, "-m", "pytest", *options, mutant.test)
        process = execute(*argv, env=env, timeout_s=TEST_TIMEOUT_S)
    failed = re.search(r"^(?:FAILED|ERROR) (\S+)", process.stdout, re.MULTILINE)
    if process.returncode and not failed:
        raise BrokenError(
            f"{mutant.test} broke off: {process.stdout[-300:]}{process.stderr[-300:]}"
        )
    return failed[1] if failed else None


def run_chaos(mutant: Mutant) -> str | None:
    """Return the first violation that the mutant's checker reports with any seed, or None.

    A control run must pass instead: it returns "holds" if all checkers pass, and None otherwise.
    """
    for seed in CHAOS_SEEDS if mutant.checker else CHAOS_SEEDS[:1]:
        started_at = time.monotonic()
        with mutated(mutant) as (base, env):
            verdict = _run_scenario(mutant, seed, base, env)
        _record_verdict(mutant, seed, verdict, time.monotonic() - started_at)
        if verdict is not None:
            return verdict
    return None


def _run_scenario(mutant: Mutant, seed: int, base: Path, env: Mapping[str, str]) -> str | None:
    """Run one chaos scenario on the mutated packages in ``base``, and return its verdict."""
    needs_gateway = any("shared gateway" in kind for kind in mutant.kinds)
    kinds = json.dumps(list(mutant.kinds))
    scenario = SCENARIO.format(kinds=kinds, shared_gateway=json.dumps(needs_gateway))
    (base / "scenario.toml").write_text(scenario)
    program = ROOT / ".venv/bin/wgmap-chaos"
    options = ("--scenario", base / "scenario.toml", "--seed", str(seed), "--out", base / "out")
    sizes = ("--servers", "3", "--agents", "3", "--minutes", str(mutant.minutes))
    process = execute(program, "run", *options, *sizes, env=env, timeout_s=CHAOS_TIMEOUT_S)
    if not (base / "out/report.html").exists():
        raise BrokenError(f"the run broke off: {process.stderr.strip()[-300:]}")
    report = process.stdout
    history = base / "out/history.jsonl"
    process = execute(
        program, "check", history, "--json", env=os.environ, timeout_s=CHAOS_TIMEOUT_S
    )
    results = json.loads(process.stdout)
    violations = [
        result["broken"][0]
        for result in results
        if result["checker"] == mutant.checker and result["broken"]
    ]
    if not mutant.checker and not process.returncode:
        return "holds"
    if not violations:
        sys.stderr.write(report)
    return str(violations[0]) if violations else None


def _record_verdict(mutant: Mutant, seed: int, verdict: str | None, duration_s: float) -> None:
    """Append the verdict of a chaos run to the results file."""
    describe = ("git", "describe", "--always", "--dirty", "--abbrev=9")
    commit = execute(*describe, env=os.environ, timeout_s=10).stdout.strip()
    result = {
        "commit": commit,
        "mutant": mutant.name,
        "checker": mutant.checker,
        "seed": seed,
        "duration_s": round(duration_s),
        "text": verdict,
    }
    CHAOS_RESULTS.parent.mkdir(exist_ok=True)
    with CHAOS_RESULTS.open("a") as file:
        file.write(json.dumps(result) + "\n")


def load_mutants(suite: str) -> list[Mutant]:
    """Return the mutants of a suite, preceded by its control runs on unmodified code, if any."""
    path = DEFINITIONS / ("log.toml" if suite == "log" else "product.toml")
    table = tomllib.loads(path.read_text())
    mutants = [Mutant(**row) for row in table["mutant"]]
    match suite:
        case "log":
            histories = next(mutant.test for mutant in mutants if "histories" in mutant.name)
            return [
                Mutant(UNCHANGED),
                Mutant(UNCHANGED, test="test_defects.py"),
                Mutant(f"histories: {UNCHANGED}", test=histories),
                *mutants,
            ]
        case "chaos":
            with_checker = [mutant for mutant in mutants if mutant.checker]
            kinds = sorted({kind for mutant in with_checker for kind in mutant.kinds})
            return [Mutant(UNCHANGED, kinds=kinds), *with_checker]
        case _:
            return mutants


SUITES = {"log": run_log_checks, "tests": run_tests, "chaos": run_chaos}


def main(suite: str, *words: str) -> int:
    """Run the mutants whose names contain any of the words, or all. Return the exit code."""
    mutants = load_mutants(suite)
    if words:
        mutants = [mutant for mutant in mutants if any(word in mutant.name for word in words)]
    if not mutants:
        sys.stderr.write(f"no mutant of {suite} matches; scripts/mutants has their names\n")
        return 2
    survived = 0
    for mutant in mutants:
        try:
            verdict = SUITES[suite](mutant)
        except BrokenError as error:
            verdict = f"ERROR: {error}"
        survived += verdict is None or verdict.startswith("ERROR")
        sys.stdout.write(f"{mutant.name:50} {verdict or 'SURVIVES'}\n")
        sys.stdout.flush()
    return 1 if survived else 0


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in SUITES:
        sys.exit(__doc__)
    sys.exit(main(*sys.argv[1:]))
