"""Samples, targets, and the one CSV format in which all benchmarks store their results."""

import csv
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import NamedTuple

RESULTS = Path(__file__).parent / "results"
KERNEL_BACKEND = "the kernel's WireGuard"  # ends ``Origin.machine``, unless wireguard-go was used
LOST = math.inf  # the latency of a request that was never answered


class NotPublishedError(LookupError):
    """The results of the benchmark that is named in the argument lack a case."""


class Sample(NamedTuple):
    """One measured value. Repeated measurements have the same case and metric.

    ``case`` is a path, such as ``new peer/20 ms/wgmap``. Cases that differ only in the last
    element are compared with the first of them, so a benchmark measures its baseline first.
    """

    case: str
    metric: str
    value: float
    unit: str


class Origin(NamedTuple):
    """The commit, the date and the machine of a measurement."""

    commit: str
    date: str
    machine: str


class Record(NamedTuple):
    """A sample with its origin: one line of a results CSV file."""

    sample: Sample
    origin: Origin

    @property
    def top_case(self) -> str:
        """The first element of the case, which ``--case`` selects."""
        return self.sample.case.partition("/")[0]


Series = dict[tuple[str, str], list[float]]  # values by case and metric, in order of measurement


@dataclass(frozen=True)
class Target:
    """An upper limit for the median of a case, as a multiple of another case's in the same run.

    Machines differ by a factor of 2.5, so ``at_most`` suits only counts, sizes, and times for which
    the documents promise a figure.
    """

    case: str
    baseline: str
    metric: str
    max_ratio: float
    always_met_up_to: float = 0.0  # in the metric's unit, for a baseline that is mostly noise

    @classmethod
    def at_most(cls, case: str, metric: str, limit: float) -> "Target":
        """Return a target without a baseline; ``limit`` is in the metric's unit."""
        return cls(case, case, metric, max_ratio=0, always_met_up_to=limit)

    def was_measured(self, series: Series) -> bool:
        """Return whether the run measured both the target's case and its baseline."""
        return (self.case, self.metric) in series and (self.baseline, self.metric) in series

    def is_met(self, series: Series) -> bool:
        """Return whether the target holds. If the baseline is 0, the case must be 0 too."""
        value = median(series[self.case, self.metric])
        baseline = median(series[self.baseline, self.metric])
        return math.isfinite(value) and value <= max(
            self.max_ratio * baseline, self.always_met_up_to
        )


def first_reply_sample(case: str, round_trip_ms: float | None) -> Sample:
    """Return the sample for a ping to a peer without a session; None means that it was lost."""
    return Sample(case, "first reply", LOST if round_trip_ms is None else round_trip_ms, "ms")


def group(records: Iterable[Record]) -> Series:
    """Collect the values of each case and metric."""
    series: Series = {}
    for sample, _ in records:
        series.setdefault((sample.case, sample.metric), []).append(sample.value)
    return series


def quantile(values: Sequence[float], fraction: float) -> float:
    """Return the smallest value that at least this fraction of the values does not exceed."""
    rank = max(1, math.ceil(fraction * len(values)))
    return sorted(values)[rank - 1]


def write_csv(path: Path, records: Iterable[Record]) -> None:
    """Write records with the columns case, metric, value, unit, commit, date and machine."""
    with path.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow([*Sample._fields, *Origin._fields])
        for sample, origin in records:
            value = f"{sample.value:.8g}"
            writer.writerow([sample.case, sample.metric, value, sample.unit, *origin])


def read_csv(path: Path) -> list[Record]:
    """Read a file that ``write_csv`` wrote. Raises OSError."""
    with path.open(newline="") as file:
        return [
            Record(
                Sample(row["case"], row["metric"], float(row["value"]), row["unit"]),
                Origin(row["commit"], row["date"], row["machine"]),
            )
            for row in csv.DictReader(file)
        ]


def read_published(benchmark: str) -> list[Record]:
    """Read the results of a benchmark that are part of the repository. Raises OSError."""
    return read_csv(RESULTS / f"{benchmark}.csv")


def replace_cases(path: Path, records: Sequence[Record]) -> None:
    """Store records in a CSV file, and keep only its lines of other top-level cases."""
    measured = {record.top_case for record in records}
    previous = read_csv(path) if path.exists() else []
    kept = [record for record in previous if record.top_case not in measured]
    write_csv(path, [*kept, *records])
