"""Planted failures: a flaky test is reported, and everything else keeps the run red."""

import ast
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from support import breaches, failures

# Each planted test logs its runs. ``is_first`` is true only in the first one.
PRELUDE = """
import pytest
from pathlib import Path

@pytest.fixture
def is_first(request):
    log = Path("runs")
    runs = log.read_text().split() if log.exists() else []
    with log.open("a") as file:
        print(request.node.name, file=file)
    return request.node.name not in runs
"""
FLAKY = """
def test_a_tunnel_comes_up(is_first):
    state = "waiting" if is_first else "up"
    assert state == "up", "the first report"
"""
REAL = "tests/e2e/test_planted.py"


@dataclass
class Result:
    code: int
    lines: list[str]
    runs: int  # of all planted tests together
    reports: str


def run(root: Path, planted: dict[str, str], *options: str) -> Result:
    """Run pytest with the plugin on the planted files, as ``make test`` does."""
    (root / "pytest.ini").write_text("[pytest]\nmarkers = guarantee\n")
    (root / "conftest.py").write_text('pytest_plugins = ["support.failures"]\n')
    for name, code in planted.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(PRELUDE + code)
    inherited = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    inherited.pop(failures.REPETITION, None)
    tests = str(Path(failures.__file__).parent.parent)
    process = subprocess.run(
        [sys.executable, "-m", "pytest", "--repeat-failed", *options],
        cwd=root,
        env=inherited | {"PYTHONPATH": tests, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    runs = len((root / "runs").read_text().split())
    reports = (root / failures.REPORTS).read_text()
    return Result(process.returncode, process.stdout.splitlines(), runs, reports)


WORKERS = pytest.param(("-pxdist.plugin", "-n2"), marks=pytest.mark.slow)


@pytest.mark.parametrize("options", [(), WORKERS], ids=["alone", "workers"])
def test_a_flaky_test_is_named_in_a_green_run_and_its_first_report_is_kept(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    result = run(tmp_path, {REAL: FLAKY}, *options)
    assert (result.code, result.runs) == (0, 2)
    assert result.lines[-2].startswith(f"FLAKY {REAL}::test_a_tunnel_comes_up")
    assert " 1 flaky in " in result.lines[-1]
    assert "the first report" in result.reports


@pytest.mark.parametrize("options", [(), WORKERS], ids=["alone", "workers"])
def test_a_breach_stays_red_although_a_second_run_would_pass(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    breach = """
def test_a_rule_applies(is_first):
    arrived = ["a packet"] if is_first else []
    assert arrived == []
"""
    result = run(tmp_path, {REAL: breach}, *options)
    assert (result.code, result.runs) == (1, 1)
    assert f"NOT REPEATED {REAL}::test_a_rule_applies: it failed at" in "\n".join(result.lines)


HIDDEN_BY_CLEANUP = """
def test_a_rule_applies(is_first):
    try:
        assert not is_first
    finally:
        if is_first:
            raise TimeoutError
"""
IN_A_HELPER = """
def check(is_first):
    assert not is_first

def test_a_rule_applies(is_first):
    check(is_first)
"""
IN_TEARDOWN = """
@pytest.fixture
def flow(is_first):
    yield
    assert not is_first

def test_a_flow_runs(flow):
    pass

def test_another():
    pass
"""
AFTER_THE_LAST_TEST = """
@pytest.fixture
def shared(is_first):
    yield
    assert is_first < 1

def test_the_last(shared):
    pass
"""
IN_A_CYCLE = """
def test_a_rule_applies(is_first):
    try:
        try:
            assert not is_first
        except AssertionError as error:
            raise ExceptionGroup("tasks", [error])
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
"""
FINAL = {
    "simulated time": ("tests/sim/test_planted.py", FLAKY),
    "the guarantees": ("tests/e2e/guarantees/test_planted.py", FLAKY),
    "the marker": (REAL, f"pytestmark = pytest.mark.guarantee\n{FLAKY}"),
    "the name": (REAL, FLAKY.replace("a_tunnel_comes_up", "a_write_survives")),
    "hidden by cleanup": (REAL, HIDDEN_BY_CLEANUP),
    "in a helper": (REAL, IN_A_HELPER),
    "in teardown": (REAL, IN_TEARDOWN),
    "after the last test": (REAL, AFTER_THE_LAST_TEST),
    "in a cycle of errors": (REAL, IN_A_CYCLE),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "code"), FINAL.values(), ids=FINAL)
def test_a_final_failure_is_not_repeated(tmp_path: Path, name: str, code: str) -> None:
    result = run(tmp_path, {name: code})
    assert (result.code, result.runs) == (1, 1)


@pytest.mark.slow
def test_a_lab_that_did_not_come_up_is_repeated_despite_the_marker(tmp_path: Path) -> None:
    test = """
@pytest.fixture
def lab(is_first):
    if is_first:
        raise TimeoutError

@pytest.mark.guarantee
def test_nothing_leaks(lab):
    pass
"""
    result = run(tmp_path, {REAL: test})
    assert (result.code, result.runs) == (0, 2)


@pytest.mark.slow
@pytest.mark.parametrize("second_run", ["raise TimeoutError", "pytest.skip()"])
def test_a_test_that_does_not_pass_its_second_run_is_red(tmp_path: Path, second_run: str) -> None:
    result = run(tmp_path, {REAL: f"{FLAKY}    {second_run}\n"})
    assert (result.code, result.runs) == (1, 2)
    assert f"FAILED TWICE {REAL}::test_a_tunnel_comes_up" in result.lines


@pytest.mark.slow
@pytest.mark.parametrize(("count", "code", "runs"), [(3, 0, 6), (4, 1, 4)])
def test_more_than_three_failures_are_red(tmp_path: Path, count: int, code: int, runs: int) -> None:
    tests = "".join(FLAKY.replace("comes_up", f"comes_up_{number}") for number in range(count))
    result = run(tmp_path, {REAL: tests})
    assert (result.code, result.runs) == (code, runs)


@pytest.mark.parametrize(
    ("statement", "is_breach"),
    [
        ("assert not passes(a1, a2)", True),
        ("assert missing == []", True),
        ("assert (late, doubled) == (0, 0)", True),
        ("assert ping(a1, a2) is None", True),
        ("assert key not in dump", True),
        ("wait_until(lambda: not reaches(a1, a2))", True),
        ("pytest.raises(PermissionError)", True),
        ("assert lab.ping(a1, a2) is not None", True),
        ("assert received == sent", True),
        ("assert response.status == 403", True),
        ("assert process.returncode == 0", False),
        ("wait_until(lambda: lab.ping(a1, a2))", False),
        ("wait_until(lambda: state() == 'up')", False),
    ],
)
def test_a_breach_is_recognised_by_the_failed_statement(statement: str, is_breach: bool) -> None:
    assert breaches.shows_breach(ast.parse(statement).body[0]) == is_breach
