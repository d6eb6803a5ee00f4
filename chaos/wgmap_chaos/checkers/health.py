"""No process exits unexpectedly, logs a traceback, or leaks memory or descriptors."""

from collections import defaultdict
from collections.abc import Iterator
from statistics import median

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Sample, Vanished
from wgmap_chaos.lab.observation import role_of

MAX_GROWTH_MB = 64.0
MAX_GROWTH_FDS = 64
WARM_S = 30.0  # a process that has just started still grows
MIN_SAMPLES = 6  # Fewer samples of a process show no trend.
# wireguard-go may grow this many times more. It has three queues of 1,024 buffers of 64 KiB, and Go
# collects garbage when the heap has doubled, so its size varies by 400 MB without any leak.
WIREGUARD_FACTOR = 8


def check(history: History) -> Result:
    """Check for process exits that no injected fault explains, for tracebacks and for leaks."""
    violations = [*_unexpected_exits(history), *_tracebacks(history), *_leaks(history)]
    return Result("health", len(history.samples), "samples of processes", tuple(violations))


def _unexpected_exits(history: History) -> Iterator[Violation]:
    for process in history.vanished:
        effects = history.effects_during(process.seen, process.missed)
        is_declared = any(_ends(effect, process) for effect in effects)
        if not is_declared and process.missed < history.declared_until:
            yield Violation(f"{process.host}: {process.role} ended by itself", process.missed)


def _ends(effect: Effect, process: Vanished) -> bool:
    is_named = process.role in effect.roles or role_of(process.role) in effect.roles
    return process.host in effect.targets and is_named


def _tracebacks(history: History) -> Iterator[Violation]:
    for entry in history.logged:
        yield Violation(f"{entry.host}: {entry.text}")


def _leaks(history: History) -> Iterator[Violation]:
    for (host, role), samples in _longest_lived_samples(history).items():
        memory = _growth([sample.rss_mb for sample in samples])
        descriptors = _growth([float(sample.fds) for sample in samples])
        max_mb = MAX_GROWTH_MB * (WIREGUARD_FACTOR if role.startswith("wireguard ") else 1)
        if memory > max_mb:
            yield Violation(f"{host}: {role} grew by {memory:.0f} MB, {max_mb:g} are allowed")
        if descriptors > MAX_GROWTH_FDS:
            yield Violation(f"{host}: {role} has {descriptors:.0f} descriptors more")


def _longest_lived_samples(history: History) -> dict[tuple[str, str], list[Sample]]:
    """Return the resource samples of the longest-lived process of each host and process type.

    The samples from a process's first ``WARM_S`` seconds are omitted.
    """
    by_process: dict[tuple[str, str, int], list[Sample]] = defaultdict(list)
    for sample in history.samples:
        by_process[sample.host, sample.role, sample.pid].append(sample)
    longest: dict[tuple[str, str], list[Sample]] = {}
    for (host, role, _), samples in by_process.items():
        warm = [sample for sample in samples if sample.at >= samples[0].at + WARM_S]
        if len(warm) >= max(MIN_SAMPLES, len(longest.get((host, role), ()))):
            longest[host, role] = warm
    return longest


def _growth(values: list[float]) -> float:
    window = max(3, len(values) // 5)
    return median(values[-window:]) - median(values[:window])
