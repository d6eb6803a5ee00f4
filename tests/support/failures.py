"""A pytest plugin that records failures. With ``--repeat-failed`` it recognises flaky tests.

CI has over a thousand tests in real time, so even a rare accident of timing would fail every other
run. After all tests, each failed one therefore runs once more, alone, in a new process. If all pass
then, the run is green, and its closing lines name them as flaky. ``build/failures.txt`` keeps the
reports of the first failures, which may show a race in the product.

Nothing is repeated, and the run stays red, after more than MAX_FLAKY failures, or after a failure
that is a breach (``support.breaches``) or does not depend on real time.
"""

import os
import subprocess
import sys
from collections.abc import Generator
from contextlib import suppress

import pytest

from support import breaches
from support.lanes import is_real_time

MAX_FLAKY = 3
REPORTS = "build/failures.txt"
REPETITION = "WGMAP_REPETITION"  # is set in a test's second run
# A report without a verdict comes from a crashed worker.
_UNJUDGED = "it did not end with an exception of its own"
_ENDS_FILE = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--repeat-failed",
        action="store_true",
        help="run failed real-time tests once more, and report them as flaky if they pass",
    )


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Failures(config))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add ``final_because`` to a failure's report: why it is not repeated, or None."""
    report = yield
    if report.failed and call.excinfo:
        # xdist sends a report's attributes along.
        vars(report)["final_because"] = _find_final_reason(item, call.when, call.excinfo.value)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    item.stash[_ENDS_FILE] = nextitem is None or nextitem.path != item.path


def _find_final_reason(item: pytest.Item, phase: str, error: BaseException) -> str | None:
    if not is_real_time(item.nodeid):
        return "it does not run in real time"
    if phase == "teardown" and item.stash[_ENDS_FILE]:
        return "its teardown also ends the fixtures of other tests"
    return breaches.find(item, error, is_set_up=phase == "setup")


class Failures:
    """The failures of one run, in the process that prints its results."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._path = config.rootpath / REPORTS
        self._failed: dict[str, list[pytest.TestReport]] = {}  # by test; one report for each phase
        self._closing_lines: list[str] = []
        # A run of a single test, as after a flaky one, keeps the earlier reports.
        if config.getoption("repeat_failed"):
            with suppress(PermissionError):  # An earlier run as root owns the file.
                self._path.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Append a failure to the reports at once, because a long run may be cut short."""
        if not report.failed:
            return
        self._failed.setdefault(report.nodeid, []).append(report)
        phase = f"{report.when}, second run" if REPETITION in os.environ else report.when
        output = "".join(f"\n--- {name}\n{text}" for name, text in report.sections)
        self._path.parent.mkdir(exist_ok=True)
        with suppress(PermissionError), self._path.open("a") as file:
            file.write(f"==== {report.nodeid} ({phase})\n{report.longreprtext}{output}\n\n")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, object, object]:
        """After the last test, repeat the failed ones. An interrupted run does not get here."""
        result = yield
        if self._failed and self._config.getoption("repeat_failed"):
            self._closing_lines = self._find_obstacles() or self._repeat(session)
        return result

    def _find_obstacles(self) -> list[str]:
        """Return a line for each reason why this run is red, whatever a repetition shows."""
        lines = [
            f"NOT REPEATED {test}: {reason}"
            for test, reports in self._failed.items()
            for report in reports
            if (reason := getattr(report, "final_because", _UNJUDGED))
        ]
        if len(self._failed) > MAX_FLAKY:
            lines.append(f"NOT REPEATED: more than {MAX_FLAKY} tests have failed")
        return lines

    def _repeat(self, session: pytest.Session) -> list[str]:
        """Run each failed test again, count a pass as flaky, and return a line for each test."""
        terminal = self._config.pluginmanager.getplugin("terminalreporter")
        lines = []
        for test, reports in self._failed.items():
            terminal.write_sep("=", f"first failure of {test}", yellow=True)
            for report in reports:
                terminal.write_line(report.longreprtext)
            terminal.write_line("Running it once more, alone.")
            terminal.flush()
            if not self._passes_alone(test):
                lines.append(f"FAILED TWICE {test}")
                continue
            lines.append(f"FLAKY {test}: read its first failure in {REPORTS}")
            if "GITHUB_ACTIONS" in os.environ:  # Nobody opens the log of a green job.
                terminal.write_line(f"::warning::{lines[-1]}")
            session.testsfailed -= len(reports)
            for outcome in ("failed", "error", "passed"):  # It has "passed" if its teardown failed.
                others = [each for each in terminal.stats.pop(outcome, ()) if each.nodeid != test]
                if others:
                    terminal.stats[outcome] = others
            terminal._add_stats("flaky", reports[:1])
        return lines

    def _passes_alone(self, test: str) -> bool:
        """Run one test in a new process. A skip is no pass."""
        options = ["--real-starts"] if self._config.getoption("real_starts", False) else []
        second = subprocess.run(
            [sys.executable, "-m", "pytest", "--quiet", "--color=no", *options, test],
            cwd=self._config.rootpath,
            env=os.environ | {REPETITION: "1"},
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        return second.returncode == 0 and second.stdout.splitlines()[-1].startswith("1 passed")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> Generator[None]:
        yield
        for line in self._closing_lines:
            terminalreporter.line(line, bold=True)
