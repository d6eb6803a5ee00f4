"""A server's samples of the last hour: counter differences, and gaps without data."""

from itertools import count
from pathlib import Path

import pytest

from support.fakes.log import MemoryLog
from wgmap.daemon.metrics.histogram import Histogram
from wgmap_cluster.admin.api.history import MAX_SAMPLES, History
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.log.interface import LogStatus
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.messages import CountersView, ReplicaStatus, no_counters
from wgmap_cluster.stream.notes import ClusterTime


@pytest.fixture(autouse=True)
def _five_seconds_between_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    times = count(10.0, 5.0)
    monkeypatch.setattr("wgmap_cluster.admin.api.history.now", lambda: next(times))


class FakeCounters:
    """A server whose counters the test sets."""

    def __init__(self) -> None:
        self.latency = Histogram((0.01, 0.02, 0.05))
        self.values: dict[str, int] = {}

    def __call__(self) -> CountersView:
        return no_counters() | {
            "responders": [dict(self.values)],
            "histograms": {"peer_notification": self.latency.snapshot()},
        }


def test_notification_rates_and_latencies_cover_only_the_last_interval() -> None:
    counters = FakeCounters()
    history = History(counters, ClusterTime(MemoryLog(Machine())))
    for seconds in (0.004, 0.015, 0.016, 0.04):
        counters.latency.observe(seconds)
    counters.values["peer_notification.timed_out"] = 3
    history.take_sample()
    history.take_sample()
    first, second = history.list_samples()
    assert (first["peer_notification_p50_s"], first["peer_notification_p99_s"]) == (0.02, 0.05)
    assert (first["peer_notifications_per_s"], first["peer_notifications_timed_out_per_s"]) == (
        0.8,
        0.6,
    )
    assert (second["peer_notification_p50_s"], second["peer_notifications_per_s"]) == (None, 0.0)


def test_a_counter_reset_by_a_responder_restart_gives_no_negative_rate() -> None:
    counters = FakeCounters()
    history = History(counters, ClusterTime(MemoryLog(Machine())))
    counters.values = {"lookup.received": 1000}
    history.take_sample()
    counters.values = {"lookup.received": 10}
    history.take_sample()
    assert [sample["lookups_per_s"] for sample in history.list_samples()] == [200.0, 2.0]


def test_a_replica_restart_does_not_count_the_responders_totals_twice() -> None:
    """A new replica knows nothing about the responder until its first report, a second later."""
    replica = ReplicaClient(Path("none"))
    history = History(replica.counters, ClusterTime(MemoryLog(Machine())))
    reports: list[list[dict[str, int]]]
    reports = [[{"lookup.received": 1000}], [], [{}], [{"lookup.received": 1010}]]
    for reported in reports:
        counters = no_counters() | {"responders": reported}
        replica._on_message(ReplicaStatus(LogStatus(None, 1, 1), (), b"", 1, counters))
        history.take_sample()
        replica.last_status = None  # its connection ended
        history.take_sample()
    rates = [sample["lookups_per_s"] for sample in history.list_samples()]
    assert rates == [200.0, 0.0, 0.0, 0.0, 0.0, 0.0, 2.0, 0.0]


def test_only_the_samples_of_the_last_hour_are_kept() -> None:
    history = History(FakeCounters(), ClusterTime(MemoryLog(Machine())))
    for _ in range(MAX_SAMPLES + 1):
        history.take_sample()
    assert len(history.list_samples()) == MAX_SAMPLES


def test_only_samples_after_the_given_number_are_listed() -> None:
    history = History(FakeCounters(), ClusterTime(MemoryLog(Machine())))
    assert history.list_samples(7) == []
    for _ in range(3):
        history.take_sample()
    numbers = [sample["number"] for sample in history.list_samples()]
    assert numbers == [15_000, 20_000, 25_000]
    assert [sample["number"] for sample in history.list_samples(15_000)] == numbers[1:]
    assert history.list_samples(25_000) == []
    assert history.list_samples(25_001) == history.list_samples(), "the host has rebooted"
