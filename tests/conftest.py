"""Settings for all tests."""

import fcntl
import os
import signal
from collections.abc import Generator
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from support import contained, diagnostics

# What a test asks is never how fast the machine is: a busy one fails nothing.
settings.register_profile("wgmap", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("wgmap")


def pytest_configure(config: pytest.Config) -> None:
    """Contain the run, and have fixtures take down what they made also when it is asked to end."""
    if contained.is_allowed() and not _is_worker(config) and not OUTSIDE & os.environ.keys():
        contained.contain()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not _is_worker(config):
        with suppress(PermissionError):  # of a run as root
            FAILURES.unlink(missing_ok=True)


FAILURES = Path(__file__).parent.parent / "build/failures.txt"

# With these the tests use what runs outside: a lab (support/lab.py), booted machines (rollout).
OUTSIDE = {"WGMAP_LAB", "WGMAP_ROLLOUT"}

# Tests run side by side in three processes. What keeps real time runs in turn, in two groups: one
# shares a lab, the other makes its hosts itself. All else gives way to them, a file at a time.
_GROUPS = {  # the first prefix that fits counts
    **dict.fromkeys((f"tests/e2e/{name}/" for name in ("interfaces", "net", "wg")), ""),
    **dict.fromkeys(
        (f"tests/e2e/{name}" for name in ("agent/", "test_chaos", "test_log", "test_documents")),
        "hosts",
    ),
    **dict.fromkeys(("tests/e2e/", "tests/integration/test_overload"), "lab"),
}
NICE = 5


def _real_time_group(nodeid: str) -> str:
    return next((group for prefix, group in _GROUPS.items() if nodeid.startswith(prefix)), "")


def _is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Give each group, and each other file, to the next process that is free."""
    from xdist.scheduler import LoadScopeScheduling  # noqa: PLC0415  # absent where it is not used

    class Scheduling(LoadScopeScheduling):  # type: ignore[misc]  # it has no types
        def _split_scope(self, nodeid: str) -> str:
            return _real_time_group(nodeid) or nodeid.split("::", maxsplit=1)[0]

    return Scheduling(config, log)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with what takes longest; skip what needs namespaces where we may not make any."""
    items.sort(key=lambda item: not _real_time_group(item.nodeid))
    if contained.is_allowed():
        return
    skip = pytest.mark.skip(reason="needs root for network namespaces")
    for item in items:
        if item.get_closest_marker("netns"):
            item.add_marker(skip)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Have what keeps real time run in turn with that of other runs on this machine too.

    Before the test's time begins to count.
    """
    group = _real_time_group(item.nodeid)
    if not group:
        return (yield)
    with Path(gettempdir(), f"wgmap-tests-{os.getuid()}-{group}").open("w") as turn:
        fcntl.lockf(turn, fcntl.LOCK_EX)  # unlike flock(2) not shared with what is forked
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Let the other processes give way to those that keep real time."""
    diagnostics.forget()
    if _is_worker(item.config):
        _weigh(0 if _real_time_group(item.nodeid) else NICE)


@cache
def _weigh(nice: int) -> None:
    """Set the priority of this process and of what it starts.

    As a session, for kernels that share the processors among sessions (sched(7), autogroup): else
    each server of a lab, which is one, would get as much as all tests together.
    """
    if os.getsid(0) != os.getpid():
        os.setsid()
    os.nice(nice)
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(nice))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add where a coroutine was waiting, and what the hosts of a failed test say of themselves."""
    if call.excinfo is not None:
        _drop_entries_without_line(call.excinfo.value)
    report = yield
    if report.failed and call.excinfo and (stalled := diagnostics.suspended(call.excinfo)):
        report.sections.append(("where the test was waiting", stalled))
    if report.failed and item.get_closest_marker("netns") and (text := diagnostics.report()):
        report.sections.append(("hosts of this test", text))
    return report


def _drop_entries_without_line(error: BaseException | None) -> None:
    """Make a traceback readable for pytest.

    The interpreter knows no line where a timeout's signal comes between two statements, and pytest
    ends the whole run on such an entry.
    """
    while error is not None:
        entry = error.__traceback__
        while entry is not None:
            while entry.tb_next is not None and getattr(entry.tb_next, "tb_lineno") is None:  # noqa: B009  # typed as int
                entry.tb_next = entry.tb_next.tb_next
            entry = entry.tb_next
        error = error.__cause__ or error.__context__


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Write a failure down at once: pytest tells it at the end, which a long run may not see."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        FAILURES.parent.mkdir(exist_ok=True)
        with suppress(PermissionError), FAILURES.open("a") as file:
            output = "".join(f"\n--- {name}\n{text}" for name, text in report.sections)
            file.write(f"==== {report.nodeid} ({report.when})\n{report.longreprtext}{output}\n\n")
