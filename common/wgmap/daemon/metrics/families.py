"""Convert counters, gauges and histogram snapshots to Prometheus metric families.

Names follow Prometheus' conventions: counters end in ``_total``, units are seconds and bytes, and
no label grows with the number of peers. Nothing is counted here.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import NamedTuple, TypeAlias

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from wgmap.daemon.metrics.histogram import Buckets, Histogram
from wgmap.daemon.metrics.resources import Resources


class MetricSpec(NamedTuple):
    """Description of a metric whose values are keys of a ``counters`` dictionary.

    Those keys are public: ``GET /v1/counters`` and ``wgmap-agent status --json`` show them. Without
    a label, ``key`` is one key. With a label it is a prefix, and the rest of each key is the value
    of the label: the key ``shed.lookup`` becomes ``shed_total{class="lookup"}``.
    """

    key: str
    text: str  # Prometheus' help text
    label: str = ""
    is_gauge: bool = False
    name: str = ""  # of the metric, if it differs from the key

    def matches(self, key: str) -> bool:
        """Return whether a key of the counters belongs to this metric."""
        return key.startswith(self.key) if self.label else key == self.key


Catalogue: TypeAlias = tuple[MetricSpec, ...]


def from_counters(
    prefix: str, catalogue: Catalogue, counters: Mapping[str, int]
) -> Iterator[Metric]:
    """Yield a family for each metric of a catalogue, named ``PREFIX_NAME``.

    A missing key has the value 0. Keys that the catalogue does not describe are exported too, as
    counters, so that a missing description hides nothing.
    """
    for spec in catalogue:
        yield _family(prefix, spec, counters)
    for key in counters:
        if not any(spec.matches(key) for spec in catalogue):
            yield _family(prefix, MetricSpec(key, f"Not described: {key}."), counters)


def _family(prefix: str, spec: MetricSpec, counters: Mapping[str, int]) -> Metric:
    suffix = re.sub("[^a-z0-9]+", "_", (spec.name or spec.key).lower()).strip("_")
    name = f"{prefix}_{suffix}"
    family_type = GaugeMetricFamily if spec.is_gauge else CounterMetricFamily
    if not spec.label:
        return family_type(name, spec.text, value=counters.get(spec.key, 0))
    family = family_type(name, spec.text, labels=[spec.label])
    for key, value in counters.items():
        if spec.matches(key):
            family.add_metric([key.removeprefix(spec.key)], value)
    return family


def gauge(
    name: str, text: str, values: Mapping[str, float | None] | float | None, label: str = ""
) -> Metric:
    """Return a gauge with one value, or with one for each value of a label. None is left out."""
    if values is None:
        return GaugeMetricFamily(name, text, labels=())
    if not isinstance(values, Mapping):
        return GaugeMetricFamily(name, text, value=values)
    family = GaugeMetricFamily(name, text, labels=[label])
    for label_value, value in values.items():
        if value is not None:
            family.add_metric([label_value], value)
    return family


def histogram(name: str, text: str, buckets: Buckets | None, bounds_s: tuple[float, ...]) -> Metric:
    """Return a histogram. Until its process reports ``buckets``, it is empty and has ``bounds_s``.

    All buckets exist from the start, because Prometheus' ``rate`` misses the first count of a new
    series. If only ``+Inf`` had counted it, each quantile would be the highest bound.
    """
    buckets = buckets or Histogram(bounds_s).snapshot()
    bounds = [str(float(bound_s)) for bound_s in buckets["bounds_s"]]
    cumulative = list(zip([*bounds, "+Inf"], accumulate(buckets["counts"]), strict=True))
    return HistogramMetricFamily(name, text, buckets=cumulative, sum_value=buckets["sum_s"])


def process_families(by_process: Mapping[str, Resources]) -> Iterator[Metric]:
    """Yield the CPU time and memory of a daemon's processes, under Prometheus' standard names."""
    text = "CPU time in user and system mode, by `process`."
    cpu = CounterMetricFamily("process_cpu_seconds", text, labels=["process"])
    for process, used in by_process.items():
        cpu.add_metric([process], used.cpu_s)
    yield cpu
    resident = {process: used.resident_bytes for process, used in by_process.items()}
    text = "Resident memory, by `process`."
    yield gauge("process_resident_memory_bytes", text, resident, "process")


def render(families: Iterable[Metric]) -> bytes:
    """Return families in Prometheus' text format."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_StaticCollector(families))
    return generate_latest(registry)


class _StaticCollector(Collector):
    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families
