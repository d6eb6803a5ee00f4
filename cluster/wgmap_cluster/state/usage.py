"""The rule that adds the byte counters of the operator's machines to the tenants' totals.

A machine reports *readings*: counters that only grow within an *epoch*. Each recent epoch has a
row with its highest reading, and the totals grow by the excess over that. So a report may be
lost, repeated, late or sent to several servers, and each byte still counts once.
"""

from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter

from msgspec.structs import asdict, astuple

from wgmap_cluster.state.commands import MAX_READINGS, MAX_SERVERS, Applied, Reading, RecordUsage
from wgmap_cluster.state.rows import Epoch, Row, Traffic, Usage, tombstone
from wgmap_cluster.state.state import State

EPOCHS_PER_SOURCE = 4  # A report would count again if it arrived after so many newer epochs.
MAX_EPOCHS = EPOCHS_PER_SOURCE * (MAX_SERVERS + 2)  # of a tenant, whose gateway has two seats
MAX_TOTAL = (1 << 63) - 1  # the limit of the format
_BY_LAST_GROWTH = attrgetter("last_reading")


def totals_of(state: State, tenant: int) -> Traffic:
    """Return a tenant's bytes since it was added."""
    return state.usage.get(tenant, Usage(tenant)).totals


def describe_totals(state: State, tenant: int) -> str:
    """Format the totals that are not 0, for the audit trail."""
    totals = asdict(totals_of(state, tenant))
    return ", ".join(f"{name} {count} bytes" for name, count in totals.items() if count)


def usage_commands(state: State, source: str, readings: Iterable[Reading]) -> Iterator[RecordUsage]:
    """Yield the commands for a machine's readings. Unchanged ones are left out of the log."""
    news = [reading for reading in readings if _is_news(state, reading)]
    for start in range(0, len(news), MAX_READINGS):
        yield RecordUsage(source, tuple(news[start : start + MAX_READINGS]))


def record_usage(state: State, command: RecordUsage) -> Applied:
    """Raise the totals of the tenants whose counters have grown."""
    by_tenant: dict[int, list[Reading]] = {}
    for reading in command.readings:
        if _is_news(state, reading):
            by_tenant.setdefault(reading.tenant, []).append(reading)
    rows: list[Row] = []
    for tenant, readings in by_tenant.items():
        rows += _add_readings(state, tenant, command.source, readings)
    return Applied(tuple(rows), len(by_tenant))


def _is_news(state: State, reading: Reading) -> bool:
    if state.tenant(reading.tenant) is None:
        return False
    epoch = state.epochs.get((reading.tenant, reading.epoch))
    return _excess(reading.traffic, epoch.counted if epoch else Traffic()) != Traffic()


def _add_readings(state: State, tenant: int, source: str, readings: list[Reading]) -> Iterator[Row]:
    """Yield the epochs that grow, tombstones for those that they displace, and the new totals."""
    usage = state.usage.get(tenant, Usage(tenant))
    epochs = {epoch.id: epoch for epoch in state.epochs_of(tenant)}
    for reading in readings:
        old = epochs.get(reading.epoch)
        counted = old.counted if old else Traffic()
        excess = _excess(reading.traffic, counted)
        usage = Usage(tenant, _sum(usage.totals, excess), usage.readings + 1)
        new = Epoch(tenant, reading.epoch, source, _sum(counted, excess), usage.readings)
        epochs[new.id] = new
        yield new
        if displaced := _displaced(epochs.values(), source):
            del epochs[displaced.id]
            yield tombstone(displaced)
    yield usage


def _displaced(epochs: Collection[Epoch], source: str) -> Epoch | None:
    """Return the epoch that has not grown for the longest time, if there is one too many."""
    # A machine that restarts often must not displace the epoch of another that is idle.
    of_source = [epoch for epoch in epochs if epoch.source == source]
    if len(of_source) > EPOCHS_PER_SOURCE:
        return min(of_source, key=_BY_LAST_GROWTH)
    return min(epochs, key=_BY_LAST_GROWTH) if len(epochs) > MAX_EPOCHS else None


def _excess(traffic: Traffic, counted: Traffic) -> Traffic:
    pairs = zip(astuple(traffic), astuple(counted), strict=True)
    return Traffic(*(max(0, new - old) for new, old in pairs))


def _sum(first: Traffic, second: Traffic) -> Traffic:
    pairs = zip(astuple(first), astuple(second), strict=True)
    return Traffic(*(min(sum(pair), MAX_TOTAL) for pair in pairs))
