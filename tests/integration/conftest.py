"""Fixtures for the tests that run real logs and servers on loopback."""

from collections.abc import Iterator

import pytest

from wgmap import clock
from wgmap_cluster.log.etcd import client
from wgmap_cluster.log.raft import library

MAX_STEP_S = 0.05  # A running Raft server reads the clock twice as often.


class ClockWithoutStalls:
    """Real time, except that a pause between two readings counts as MAX_STEP_S at most."""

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
    """Keep a stall of the test's process from deposing the leader of the servers that run in it."""
    library.use_clock(ClockWithoutStalls())
    yield
    library.use_clock(clock.now)


@pytest.fixture
def patient_etcd_client() -> Iterator[None]:
    """Keep a stall of etcd from ending a call, for tests that count calls or make only one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client, "MIN_TIMEOUT_S", client.MAX_TIMEOUT_S)
        yield
