"""Timeouts that wait for a server count from its last progress in loading a large state."""

import asyncio
import contextlib
import itertools
import os
from pathlib import Path

import pytest

from support.builders.state_machine import Driver, load_snapshot, set_tenant
from support.waiting import eventually
from wgmap_cluster.replica.__main__ import WatchedMachine
from wgmap_cluster.runtime import state_dir, watchdog
from wgmap_cluster.supervisor.children import Child

TESTS = str(Path(__file__).parents[3])


@pytest.fixture
def messages(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    sent: list[bytes] = []
    monkeypatch.setattr(watchdog, "notify", sent.append)
    return sent


@pytest.mark.parametrize(("chunk_s", "reports"), [(0.01, 0), (1.0, 2)])
def test_only_a_snapshot_that_loads_slowly_reports_its_progress(
    chunk_s: float, reports: int, messages: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = Driver()
    driver.done(set_tenant(1))
    times = itertools.count(0.0, chunk_s)
    monkeypatch.setattr(watchdog, "now", lambda: next(times))
    machine = WatchedMachine()

    load_snapshot(machine, driver.machine.snapshot())  # a header, and one chunk of rows

    assert machine.state.tenants == driver.machine.state.tenants
    assert messages == reports * [watchdog.LOADING]


def test_a_deadline_begins_anew_at_each_progress_and_passes_without(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    time = 0.0
    monkeypatch.setattr(state_dir, "now", lambda: time)
    deadline = state_dir.LoadingDeadline(tmp_path, 60.0)

    time = 59.0
    state_dir.note_loading(tmp_path)
    assert not deadline.has_passed()
    time = 118.0
    assert not deadline.has_passed()
    time = 120.0
    assert deadline.has_passed()


async def test_the_supervisor_learns_that_a_child_is_loading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", TESTS, prepend=os.pathsep)
    child = Child("it", "support.fakes.loading_child")
    child.on_loading = lambda: state_dir.note_loading(tmp_path)

    supervising = asyncio.create_task(child.supervise(lambda: None))
    await eventually((tmp_path / state_dir.LOADING).exists)
    supervising.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await supervising

    assert not child.ready.is_set()
