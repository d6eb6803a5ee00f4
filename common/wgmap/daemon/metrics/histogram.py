"""Histograms of durations, and their snapshots, which are sent between processes.

This module does not import prometheus_client: only the process that serves metrics needs it.
"""

import bisect

from typing_extensions import TypedDict

BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
FINE_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0)
# Round-trip times to a destination, in steps that distinguish a site from a continent.
LATENCY_BUCKETS_S = (
    0.001,
    0.002,
    0.003,
    0.005,
    0.0075,
    0.01,
    0.015,
    0.02,
    0.03,
    0.05,
    0.075,
    0.1,
    0.15,
    0.2,
    0.3,
    0.5,
    0.75,
    1.0,
    2.0,
    3.0,
    5.0,
    10.0,
)


class Buckets(TypedDict):
    """Snapshot of a histogram of durations. Counts are per bucket, not cumulative."""

    bounds_s: list[float]  # inclusive upper bounds, ascending
    counts: list[int]  # one for each bound, then one for all longer durations
    sum_s: float


class Histogram:
    """Counts durations in buckets with fixed upper bounds, in seconds."""

    def __init__(self, bounds_s: tuple[float, ...] = BUCKETS_S) -> None:
        self._bounds_s = bounds_s
        self._counts = [0] * (len(bounds_s) + 1)
        self._sum_s = 0.0

    def observe(self, seconds: float) -> None:
        """Count one duration. This takes well under a microsecond."""
        self._counts[bisect.bisect_left(self._bounds_s, seconds)] += 1
        self._sum_s += seconds

    def snapshot(self) -> Buckets:
        """Return a copy of the current counts."""
        return Buckets(bounds_s=list(self._bounds_s), counts=self._counts[:], sum_s=self._sum_s)


def total(buckets: Buckets | None) -> int:
    """Return the number of observations; 0 for a histogram that was not reported."""
    return 0 if buckets is None else sum(buckets["counts"])


def quantile(buckets: Buckets | None, fraction: float) -> float | None:
    """Return the upper bound of the bucket that holds a quantile, or None without observations.

    Durations above the last bound count as that bound.
    """
    remaining = fraction * total(buckets)
    if buckets is None or not remaining:
        return None
    for bound_s, count in zip(buckets["bounds_s"], buckets["counts"], strict=False):
        remaining -= count
        if remaining <= 0:
            return bound_s
    return buckets["bounds_s"][-1]


def add(first: Buckets, second: Buckets) -> Buckets:
    """Return the observations of two histograms together. Both must have the same bounds."""
    counts = [one + other for one, other in zip(first["counts"], second["counts"], strict=True)]
    sum_s = first["sum_s"] + second["sum_s"]
    return Buckets(bounds_s=first["bounds_s"], counts=counts, sum_s=sum_s)


def increase(before: Buckets | None, after: Buckets) -> Buckets:
    """Return the observations between two snapshots of one histogram.

    A count that fell shows that the process was restarted, so all of ``after`` is new.
    """
    if before is None:
        return after
    counts = [new - old for old, new in zip(before["counts"], after["counts"], strict=True)]
    if min(counts) < 0:
        return after
    sum_s = after["sum_s"] - before["sum_s"]
    return Buckets(bounds_s=after["bounds_s"], counts=counts, sum_s=sum_s)
