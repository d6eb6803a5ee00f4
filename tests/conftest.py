"""Settings for all tests: containment, scheduling, priorities and failure reports."""

import fcntl
import gc
import logging
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings

from support import contained, diagnostics, lanes
from wgmap.daemon import collector
from wgmap.net.nftables import text_rules
from wgmap_chaos.lab.waiting import time_scale
from wgmap_cluster.runtime import rate_limit

OBJECTS_PER_COLLECTION = 20_000  # Simulations make many objects; the interpreter's default is 700.

# A busy machine must not fail a test.
settings.register_profile("wgmap", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("wgmap")
# For scripts/mutants.py, which needs only a verdict. Shrinking an example can take five minutes.
settings.register_profile("verdict", settings.default, phases=[Phase.explicit, Phase.generate])


def pytest_configure(config: pytest.Config) -> None:
    """Isolate the test run in namespaces, and make SIGTERM run fixture cleanup as Ctrl-C does."""
    if contained.is_allowed() and not _is_worker(config) and not OUTSIDE & os.environ.keys():
        contained.contain()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not _is_worker(config):
        with suppress(PermissionError):  # An earlier run as root owns the file.
            FAILURES.unlink(missing_ok=True)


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


@pytest.fixture(autouse=True, scope="session")
def _scale_nft_timeout() -> Iterator[None]:
    """Scale nft's timeout like the lab's: an emulated kernel takes seconds to load its modules."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(text_rules, "NFT_TIMEOUT_S", text_rules.NFT_TIMEOUT_S * time_scale())
        yield


FAILURES = Path(__file__).parent.parent / "build/failures.txt"
NEEDS_ROOT = "needs root for network namespaces"

# With these variables, tests use a lab, booted machines or mirrors outside the run's namespaces.
OUTSIDE = {"WGMAP_GUEST", "WGMAP_LAB", "WGMAP_RELEASE", "WGMAP_ROLLOUT"}

# Tests run in three processes. Real-time tests form two groups, each of which runs serially: one
# group shares a lab, and the other creates its own hosts. All other tests have a lower priority.
# These modules have their own hosts, and so fit either group. They are chosen so that both groups
# take about equally long.
_WITH_OWN_HOSTS = (
    *("agent/", "test_chaos", "test_device_rules", "test_documents"),
    *("test_firewalls", "test_gateway", "test_log", "test_packet_filter"),
    *("test_lab.py", "test_lab_group", "test_lab_nat", "test_lab_settle", "test_lab_underlay"),
    *("test_fault_tools", "test_flows", "test_stolen_server", "test_tenants"),
)
_GROUPS = {  # The first matching prefix wins.
    **dict.fromkeys((f"tests/e2e/{name}/" for name in ("interfaces", "net", "wg")), ""),
    "tests/e2e/host/test_pair_filter": "",  # Like those, it starts no daemon and times nothing.
    **dict.fromkeys((f"tests/e2e/{name}" for name in _WITH_OWN_HOSTS), "hosts"),
    **dict.fromkeys(("tests/e2e/", "tests/integration/test_overload"), "lab"),
}
NICE = 5


def _real_time_group(nodeid: str) -> str:
    return next((group for prefix, group in _GROUPS.items() if nodeid.startswith(prefix)), "")


def _is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Schedule each real-time group, and each other file, as one unit of work."""
    from xdist.scheduler import LoadScopeScheduling  # noqa: PLC0415  # absent where it is not used

    class Scheduling(LoadScopeScheduling):  # type: ignore[misc]  # it has no types
        def _split_scope(self, nodeid: str) -> str:
            return _real_time_group(nodeid) or nodeid.split("::", maxsplit=1)[0]

    return Scheduling(config, log)


def _modules_using(fixture: str, items: list[pytest.Item]) -> set[Path]:
    return {item.path for item in items if fixture in getattr(item, "fixturenames", ())}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the long real-time groups first; skip namespace tests if we lack the privilege."""
    lanes.split_products(items)  # pytest applies the option -m after this hook.
    # The modules that use the shared lab run one after another, so that it can end after them.
    sharing = _modules_using("shared_lab", items)
    damaging = _modules_using("disposable_lab", items)
    items.sort(
        key=lambda item: (
            not _real_time_group(item.nodeid),
            item.path not in sharing,
            not item.get_closest_marker("one_server"),
            item.path in damaging,
        )
    )
    if contained.is_allowed():
        return
    skip = pytest.mark.skip(reason=NEEDS_ROOT)
    for item in items:
        if item.get_closest_marker("netns"):
            item.add_marker(skip)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Serialise a real-time test with its group in other pytest runs on this machine.

    The lock is taken before the test's timeout starts.
    """
    group = _real_time_group(item.nodeid)
    if not group:
        return (yield)
    with Path(gettempdir(), f"wgmap-tests-{os.getuid()}-{group}").open("w") as turn:
        fcntl.lockf(turn, fcntl.LOCK_EX)  # Unlike flock(2), children do not inherit this lock.
        return (yield)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Lower the priority of a worker that runs no real-time test."""
    diagnostics.forget()
    if _is_worker(item.config):
        _set_priority(0 if _real_time_group(item.nodeid) else NICE)


@cache
def _set_priority(nice: int) -> None:
    """Set the scheduling priority of this process and of its children.

    With autogroups the kernel shares the CPUs among sessions (sched(7)). Each server of a lab is a
    session, and would otherwise get as much CPU time as all tests together.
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


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Append a failure to build/failures.txt at once, because a long run may be cut short."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        FAILURES.parent.mkdir(exist_ok=True)
        with suppress(PermissionError), FAILURES.open("a") as file:
            output = "".join(f"\n--- {name}\n{text}" for name, text in report.sections)
            file.write(f"==== {report.nodeid} ({report.when})\n{report.longreprtext}{output}\n\n")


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
