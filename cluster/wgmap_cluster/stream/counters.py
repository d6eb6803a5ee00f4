"""Combines the counters, gauges and histograms of several responders into those of their server."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from wgmap.daemon.metrics.histogram import Buckets, add

# How the values of each gauge combine. Every other key of a responder's note is a counter.
GAUGES: dict[str, Callable[[Iterable[int]], int]] = {
    "index": min,
    "notifications_pending": sum,
    "reachable_agents": sum,
    "refresh.waiting": sum,
    "registration.waiting": sum,
    "subscriptions": sum,
    "subscriptions.full": max,
    "table.mappings": max,  # Each responder has all tables.
    "table.peers": max,
    "tenants_notifying": sum,
}


def combine_counters(responders: Sequence[Mapping[str, int]]) -> dict[str, int]:
    """Return a server's counters and gauges by name, given those of each responder."""
    names = dict.fromkeys(name for values in responders for name in values)
    return {
        name: GAUGES.get(name, sum)(values[name] for values in responders if name in values)
        for name in names
    }


def sum_histograms(responders: Iterable[Mapping[str, Buckets]]) -> dict[str, Buckets]:
    """Return the sums of the responders' histograms, by name."""
    sums: dict[str, Buckets] = {}
    for histograms in responders:
        for name, buckets in histograms.items():
            sums[name] = add(sums[name], buckets) if name in sums else buckets
    return sums
