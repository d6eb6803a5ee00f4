"""Settings for all tests: containment, forked starts, and what a failure's report shows."""

import gc
import logging
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack

import pytest
from hypothesis import HealthCheck, Phase, settings

from support import contained, diagnostics, lanes
from support.fork_server import ForkServer
from wgmap.daemon import collector
from wgmap_cluster.runtime import rate_limit

pytest_plugins = ["support.failures", "support.scheduling"]

OBJECTS_PER_COLLECTION = 20_000  # Simulations make many objects; the interpreter's default is 700.
NEEDS_ROOT = "needs root for network namespaces"
# With these variables, tests use a lab, booted machines or mirrors outside the run's namespaces.
OUTSIDE = {"WGMAP_GUEST", "WGMAP_LAB", "WGMAP_RELEASE", "WGMAP_ROLLOUT"}
_FORK_SERVER = pytest.StashKey[ForkServer]()

# Neither a busy machine nor a newly drawn input must fail an unrelated commit.
settings.register_profile(
    "wgmap", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True
)
settings.load_profile("wgmap")
settings.register_profile("drills", settings.default, derandomize=False)
# For scripts/mutants.py, which needs only a verdict. Shrinking an example can take five minutes.
settings.register_profile("verdict", settings.default, phases=[Phase.explicit, Phase.generate])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--real-starts", action="store_true", help="start programs without the fork server"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Isolate the test run in namespaces, and make SIGTERM run fixture cleanup as Ctrl-C does."""
    if contained.is_allowed() and not _is_worker(config) and not OUTSIDE & os.environ.keys():
        contained.contain()
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the modules and the thousands of tests out of all garbage collections."""
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    with collector.importing():
        return (yield)


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo a program's ``log.setup``, whose handler would write to this test's closed stderr."""
    root = logging.getLogger()
    ours = logging.getLogger("wgmap")
    handlers = root.handlers[:]
    root_level = root.level
    our_level = ours.level
    yield
    root.handlers[:] = handlers
    root.setLevel(root_level)
    ours.setLevel(our_level)


@pytest.fixture(autouse=True, scope="session")
def _stop_cpu_clock() -> Iterator[None]:
    """Make work free for every ``CpuBudget`` in this process, unless a test sets a cost.

    A budget refills by the clock that a test simulates. With real CPU time charged, the outcome
    would depend on the machine's speed and on pauses of the garbage collector.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rate_limit, "thread_time", lambda: 0.0)
        yield


def _is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give each case its lane, and skip namespace tests if we lack the privilege."""
    lanes.split_products(items)  # pytest applies the option -m after this hook.
    if contained.is_allowed():
        return
    skip = pytest.mark.skip(reason=NEEDS_ROOT)
    for item in items:
        if item.get_closest_marker("netns"):
            item.add_marker(skip)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Fork the programs of a real-time test and of its fixtures, unless it needs real starts."""
    diagnostics.forget()
    config = item.config
    needs_real_starts = config.getoption("real_starts") or item.get_closest_marker("real_starts")
    if needs_real_starts or not lanes.is_real_time(item.nodeid):
        return (yield)
    if _FORK_SERVER not in config.stash:
        stack = ExitStack()
        config.stash[_FORK_SERVER] = stack.enter_context(ForkServer.running())
        config.add_cleanup(stack.close)
    with config.stash[_FORK_SERVER].intercepting():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add to a failure where its coroutine was waiting, and the state of its hosts."""
    if call.excinfo is not None:
        _drop_entries_without_line(call.excinfo.value)
    report = yield
    if report.failed and call.excinfo and (stalled := diagnostics.suspended(call.excinfo)):
        report.sections.append(("where the test was waiting", stalled))
    if report.failed and item.get_closest_marker("netns") and (text := diagnostics.report()):
        report.sections.append(("hosts of this test", text))
    return report


def _drop_entries_without_line(error: BaseException | None) -> None:
    """Remove traceback entries that have no line number.

    They appear when a timeout's signal arrives between two statements, and would crash pytest.
    """
    while error is not None:
        entry = error.__traceback__
        while entry is not None:
            while entry.tb_next is not None and getattr(entry.tb_next, "tb_lineno") is None:  # noqa: B009  # typed as int
                entry.tb_next = entry.tb_next.tb_next
            entry = entry.tb_next
        error = error.__cause__ or error.__context__


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Generator[None]:
    """End with one line for each reason to skip. The option ``-rs`` prints one for each place."""
    yield
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(report.longrepr[-1].removeprefix("Skipped: ") for report in skipped)
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count} skipped: {reason}")
    if NEEDS_ROOT in reasons:
        remedy = "sudo make test" if os.geteuid() else "start this container with --privileged"
        terminalreporter.line(f"The network tests were skipped. To run them: {remedy}", bold=True)
