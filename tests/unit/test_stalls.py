"""Provoked stalls stop a process again and again, and leave alone the pauses of a test."""

import subprocess
import time
from collections.abc import Iterator

import pytest

from support import stalls
from support.netns import paused
from support.waiting import wait_until
from wgmap_chaos.faults.processes import is_stopped

STALL_S = 0.05


@pytest.fixture
def pid(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    monkeypatch.setattr(stalls, "MAX_STALL_S", STALL_S)
    with subprocess.Popen(["sleep", "infinity"]) as process:
        yield process.pid
        process.kill()


def test_a_process_is_stalled_repeatedly_and_resumed_at_the_end(pid: int) -> None:
    with stalls.stalling(lambda: [pid], seed=1):
        wait_until(lambda: is_stopped(pid), "a stall")
        wait_until(lambda: not is_stopped(pid), "its end")
        wait_until(lambda: is_stopped(pid), "another stall")
    assert not is_stopped(pid)


def test_a_stall_does_not_end_the_pause_of_a_test(pid: int) -> None:
    with stalls.stalling(lambda: [pid], seed=1), paused(pid):
        for _ in range(20):
            time.sleep(STALL_S / 2)  # Nothing may resume the process in this window.
            assert is_stopped(pid)
