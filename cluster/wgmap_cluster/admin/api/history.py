"""Rates and latencies of this server's last hour, for the charts of the web UI."""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import NoReturn

from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.daemon.metrics.histogram import increase, quantile, total
from wgmap_cluster.admin.api.fields import Number
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.state.rows import Role
from wgmap_cluster.stream.messages import CountersView, no_counters, sum_counters
from wgmap_cluster.stream.notes import ClusterTime

SAMPLE_S = 5.0  # between two samples
MAX_SAMPLES = 720  # one hour


class Sample(TypedDict):
    """Rates and latencies over a few seconds. Latencies are upper bounds, or null without data."""

    number: int  # rises until the host reboots, even across restarts of the process
    time: str
    lookups_per_s: float
    lookup_p50_s: float | None
    lookup_p99_s: float | None
    peer_notifications_per_s: float  # acknowledged by the destination of a lookup
    peer_notifications_timed_out_per_s: float  # never acknowledged
    peer_notification_p50_s: float | None  # from the answer to the acknowledgement
    peer_notification_p99_s: float | None
    registrations_per_s: float
    fsync_p99_s: float | None
    shed_per_s: float


class History:
    """Computes the web UI's chart samples from the server's counters, and handles /v1/history."""

    def __init__(self, counters: Callable[[], CountersView], time: ClusterTime) -> None:
        """Start with no chart samples. ``counters`` returns the server's current counters."""
        self._counters = counters
        self._time = time
        self._samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self._previous = no_counters()
        self._sampled_at = now()

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/history", self.list_samples, Role.READ)]

    def list_samples(self, after: Number | None = None) -> list[Sample]:
        """List this server's rates and latencies of the last hour, or those after a sample.

        If that sample's number is in the future, the host has rebooted, and all samples are listed.
        """
        newest = self._samples[-1]["number"] if self._samples else 0
        if after is None or after > newest:
            return list(self._samples)
        return [sample for sample in self._samples if sample["number"] > after]

    def resume(self, samples: Iterable[Sample]) -> None:
        """Load the previous admin process's chart samples, unless the machine has rebooted."""
        self._samples.extend(sample for sample in samples if sample["number"] <= now() * 1000)

    async def run(self) -> NoReturn:
        """Sample the server's rates and latencies periodically, until cancelled."""
        self._previous = self._counters()
        self._sampled_at = now()
        while True:
            await asyncio.sleep(SAMPLE_S)
            self.take_sample()

    def take_sample(self) -> None:
        """Record the server's rates and latencies for the time since the previous sample."""
        current = self._counters()
        sampled_at = now()
        duration_s = max(sampled_at - self._sampled_at, 0.001)
        histograms = {
            name: increase(self._previous["histograms"].get(name), buckets)
            for name, buckets in current["histograms"].items()
        }
        previous_counts = _all_counters(self._previous)
        counts: dict[str, int] = {}
        for name, value in _all_counters(current).items():
            previous = previous_counts[name]
            # A counter that has fallen belongs to a restarted process, which counts from 0.
            counts[name] = value - previous if value >= previous else value
        self._previous = current
        self._sampled_at = sampled_at

        def rate(count: int) -> float:
            return round(count / duration_s, 2)

        timed_out = counts.get("peer_notification.timed_out", 0)
        shed = sum(count for name, count in counts.items() if name.startswith("shed."))
        self._samples.append(
            {
                "number": round(sampled_at * 1000),
                "time": self._time.isoformat(),
                "lookups_per_s": rate(counts.get("lookup.received", 0)),
                "lookup_p50_s": quantile(histograms.get("lookup"), 0.5),
                "lookup_p99_s": quantile(histograms.get("lookup"), 0.99),
                "peer_notifications_per_s": rate(total(histograms.get("peer_notification"))),
                "peer_notifications_timed_out_per_s": rate(timed_out),
                "peer_notification_p50_s": quantile(histograms.get("peer_notification"), 0.5),
                "peer_notification_p99_s": quantile(histograms.get("peer_notification"), 0.99),
                "registrations_per_s": rate(counts.get("registration.received", 0)),
                "fsync_p99_s": quantile(histograms.get("fsync"), 0.99),
                "shed_per_s": rate(shed),
            }
        )


def _all_counters(view: CountersView) -> Counter[str]:
    return sum_counters((view["replica"], view["log"], *view["responders"]))
