"""Fixtures for the tests that run real logs and servers on loopback."""

from collections.abc import Iterator

import pytest

from wgmap import clock
from wgmap_cluster.log.etcd import client
from wgmap_cluster.log.raft import library

MAX_STEP_S = 0.05  # A running Raft server reads the clock at half this interval.


class ClockWithoutStalls:
    """A real-time clock that advances by at most MAX_STEP_S between two readings."""

    def __init__(self) -> None:
        self._read_at = clock.now()
        self._stalled_s = 0.0

    def __call__(self) -> float:
        now = clock.now()
        self._stalled_s += max(0.0, now - self._read_at - MAX_STEP_S)
        self._read_at = now
        return now - self._stalled_s


@pytest.fixture(autouse=True)
def _hide_stalls_from_raft() -> Iterator[None]:
    """Prevent a stall of the test process from triggering a Raft election in its servers."""
    library.use_clock(ClockWithoutStalls())
    yield
    library.use_clock(clock.now)


@pytest.fixture
def patient_etcd_client() -> Iterator[None]:
    """Prevent a stall of etcd from timing out a call, for tests that count calls."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client, "MIN_TIMEOUT_S", client.MAX_TIMEOUT_S)
        yield
