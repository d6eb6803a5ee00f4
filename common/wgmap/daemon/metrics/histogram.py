"""Durations, counted in buckets; a process that shows none needs no library for it."""

import bisect
from collections.abc import Mapping

BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
FINE_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0)
SUM = ".sum_us"
_BOUND = ".le_us."


class Histogram:
    """How often something took how long (seconds)."""

    def __init__(self, buckets: tuple[float, ...] = BUCKETS_S) -> None:
        self._bounds = buckets
        self._counts = [0] * (len(buckets) + 1)
        self._sum = 0.0

    def observe(self, seconds: float) -> None:
        """Count one; takes well under a microsecond."""
        self._counts[bisect.bisect_left(self._bounds, seconds)] += 1
        self._sum += seconds

    def flat(self, name: str) -> dict[str, int]:
        """Return it as named whole numbers, for whoever passes on nothing else."""
        if not any(self._counts):
            return {}
        bounds = [*(round(bound * 1e6) for bound in self._bounds), 0]  # 0: above all
        names = (f"{name}{_BOUND}{bound}" for bound in bounds)
        return dict(zip(names, self._counts, strict=True)) | {
            f"{name}{SUM}": round(self._sum * 1e6)
        }


def quantile(source: str, values: Mapping[str, int], share: float) -> float | None:
    """Return an upper bound (seconds) of that share of what ``flat`` wrote; None: nothing timed.

    What is above the last bound counts as that bound.
    """
    counts = counts_of(source, values)
    wanted = share * sum(counts.values())
    if not wanted:
        return None
    bounds = sorted((bound for bound in counts if bound), key=int)
    for bound in bounds:
        wanted -= counts[bound]
        if wanted <= 0:
            return bound / 1e6
    return bounds[-1] / 1e6


def total(source: str, values: Mapping[str, int]) -> int:
    """Return how many were timed, of what ``flat`` wrote."""
    return sum(counts_of(source, values).values())


def counts_of(source: str, values: Mapping[str, int]) -> dict[int, int]:
    """Return how many took at most so many microseconds, and more than the bound before."""
    stem = source + _BOUND
    return {int(key.removeprefix(stem)): n for key, n in values.items() if key.startswith(stem)}


def is_flat(name: str) -> bool:
    """Tell whether a name is a part of what ``flat`` wrote."""
    return _BOUND in name or name.endswith(SUM)
