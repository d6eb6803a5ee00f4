"""A pytest plugin that orders the test files, and spreads them over workers and machines.

Each worker takes one file after another. An idle lab with three servers takes a third of a CPU, and
twice that on a slow machine, where three such labs leave nothing for the tests. So their files form
one queue for every two CPUs, and each queue goes to a single worker. The other workers begin with
the files without real time, whose failures are final. The longest file comes first, so that all
workers end together. The files that use a shared lab follow each other, so that it starts once.

``tests/durations.json`` has each file's seconds in the quick and the slow lane, and
``make test-all ARGS=--record-durations`` rewrites it. Outdated figures only cost some minutes.
"""

import json
import os
from collections import Counter, defaultdict
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

import pytest

from support.lanes import is_real_time

DURATIONS = "tests/durations.json"
UNKNOWN_S = 10.0  # for a file without a record
CPUS_PER_CLUSTER = 2
MAX_WORKERS = 12  # Each has a lab, and Linux's default limits allow only so many namespaces.


def file_of(nodeid: str) -> str:
    """Return a test's file, relative to the checkout."""
    return nodeid.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard",
        type=_parse_shard,
        default=(1, 1),
        metavar="K/N",
        help="run only part K of N parts, which take equally long",
    )
    parser.addoption("--record-durations", action="store_true", help=f"rewrite {DURATIONS}")


def _parse_shard(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise pytest.UsageError(
            f"there is no shard {text}; use one from 1/{count} to {count}/{count}"
        )
    return number, count


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("record_durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.rootpath / DURATIONS))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Return the workers for ``-n auto``: one more than the CPUs, as real-time tests often wait."""
    return min(_count_cpus() + 1, MAX_WORKERS)


def _count_cpus() -> int:
    return len(os.sched_getaffinity(0))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Hand out whole groups and whole files, in the order of the collection."""
    from xdist.scheduler import LoadGroupScheduling  # noqa: PLC0415  # absent where it is not used

    class Scheduling(LoadGroupScheduling):  # it has no types
        def _split_scope(self, nodeid: str) -> str:
            return file_of(super()._split_scope(nodeid))

        def _reschedule(self, node: Any) -> None:
            # A worker needs its next file only to start its last test. xdist would send it earlier,
            # and so queue the longest files, which have few tests, behind each other.
            if self._pending_of(self.assigned_work[node]) <= 1 or not self.workqueue:
                super()._reschedule(node)

    config.option.loadscopereorder = False
    return Scheduling(config, log)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None]:
    """Keep this shard's files, and sort them. The option ``-m`` has been applied by then."""
    yield
    files = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        files[file_of(item.nodeid)].append(item)
    path = config.rootpath / DURATIONS
    recorded = json.loads(path.read_text()) if path.exists() else {}
    seconds = {
        name: sum(
            recorded.get(lane, {}).get(name, UNKNOWN_S)
            for lane in sorted({_lane(test.keywords) for test in tests})
        )
        for name, tests in files.items()
    }
    number, count = config.getoption("shard")
    names = split(seconds, count)[number - 1]
    left_out = [item for name in sorted(files.keys() - set(names)) for item in files[name]]
    config.hook.pytest_deselected(items=left_out)
    clusters = {name: seconds[name] for name in names if _runs_cluster(files[name])}
    names.sort(
        key=lambda name: (name not in clusters, is_real_time(name), _shares_lab(files[name]))
    )
    if config.getoption("loadgroup", default=False):
        queues = split(clusters, max(1, min(_count_cpus(), MAX_WORKERS) // CPUS_PER_CLUSTER))
        for index, queue in enumerate(queues):
            for item in (item for name in queue for item in files[name]):
                item.add_marker(pytest.mark.xdist_group(f"clusters-{index}"))
    items[:] = [item for name in names for item in sorted(files[name], key=_damages_lab)]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    number, count = terminalreporter.config.getoption("shard")
    if count > 1:
        terminalreporter.line(f"This was only shard {number} of {count}.", bold=True)


def split(seconds: Mapping[str, float], count: int) -> list[list[str]]:
    """Split files into ``count`` shards of about equal duration, each with its longest first."""
    shards: list[list[str]] = [[] for _ in range(count)]
    totals = [0.0] * count
    for name in sorted(seconds, key=seconds.__getitem__, reverse=True):
        shortest = totals.index(min(totals))
        shards[shortest].append(name)
        totals[shortest] += seconds[name]
    return shards


def _shares_lab(tests: list[pytest.Item]) -> bool:
    return any("shared_lab" in getattr(test, "fixturenames", ()) for test in tests)


def _runs_cluster(tests: list[pytest.Item]) -> bool:
    """Return whether a file has a lab with three servers or more: its own, or the shared one."""
    if tests[0].get_closest_marker("three_servers"):
        return True
    return _shares_lab(tests) and not tests[0].get_closest_marker("one_server")


def _damages_lab(test: pytest.Item) -> bool:
    return "disposable_lab" in getattr(test, "fixturenames", ())


def _lane(keywords: Mapping[str, object]) -> str:
    return "slow" if "slow" in keywords else "quick"


class Recorder:
    """Sums up the durations of a run, and at its end updates those of the files that ran."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds = defaultdict[str, Counter[str]](Counter)  # by lane and file

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[_lane(report.keywords)][file_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self) -> None:
        recorded = json.loads(self._path.read_text())
        for lane, files in self._seconds.items():
            measured = {name: round(seconds) for name, seconds in files.items()}
            known = recorded.get(lane, {}) | measured
            recorded[lane] = {name: known[name] for name in known if Path(name).exists()}
        self._path.write_text(json.dumps(recorded, indent=1, sort_keys=True) + "\n")
