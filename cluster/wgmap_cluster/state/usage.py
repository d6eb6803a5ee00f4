"""The rule that adds the byte counters of the operator's machines to the tenants' totals.

A machine reports *readings*: counters that only grow within an *epoch*. A tenant's row has the
highest reading of each recent epoch, and its totals grow by the excess over that. So a report may
be lost, repeated, late or sent to several servers, and each byte still counts once.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import asdict, astuple

from wgmap_cluster.state.commands import MAX_READINGS, MAX_SERVERS, Applied, Reading, RecordUsage
from wgmap_cluster.state.rows import Epoch, Traffic, Usage
from wgmap_cluster.state.state import State

EPOCHS_PER_SOURCE = 4  # A report would count again if it arrived after so many newer epochs.
MAX_EPOCHS = EPOCHS_PER_SOURCE * (MAX_SERVERS + 2)  # of a tenant, whose gateway has two seats
MAX_TOTAL = (1 << 63) - 1  # the limit of the format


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
    rows: dict[int, Usage] = {}
    for reading in command.readings:
        if _is_news(state, reading):
            old = rows.get(reading.tenant) or state.usage.get(reading.tenant, Usage(reading.tenant))
            rows[reading.tenant] = _with_reading(old, command.source, reading)
    return Applied(tuple(rows.values()), len(rows))


def _is_news(state: State, reading: Reading) -> bool:
    if state.tenant(reading.tenant) is None:
        return False
    counted = _counted(state.usage.get(reading.tenant, Usage(reading.tenant)), reading.epoch)
    return _excess(reading.traffic, counted) != Traffic()


def _with_reading(row: Usage, source: str, reading: Reading) -> Usage:
    counted = _counted(row, reading.epoch)
    excess = _excess(reading.traffic, counted)
    epochs = [epoch for epoch in row.epochs if epoch.id != reading.epoch]
    epochs.append(Epoch(reading.epoch, source, _sum(counted, excess)))
    # A machine that restarts often must not displace the epoch of another that is idle.
    of_source = [epoch for epoch in epochs if epoch.source == source]
    if len(of_source) > EPOCHS_PER_SOURCE:
        epochs.remove(of_source[0])
    return Usage(row.tenant, _sum(row.totals, excess), tuple(epochs[-MAX_EPOCHS:]))


def _counted(row: Usage, epoch_id: bytes) -> Traffic:
    return next((epoch.counted for epoch in row.epochs if epoch.id == epoch_id), Traffic())


def _excess(traffic: Traffic, counted: Traffic) -> Traffic:
    pairs = zip(astuple(traffic), astuple(counted), strict=True)
    return Traffic(*(max(0, new - old) for new, old in pairs))


def _sum(first: Traffic, second: Traffic) -> Traffic:
    pairs = zip(astuple(first), astuple(second), strict=True)
    return Traffic(*(min(sum(pair), MAX_TOTAL) for pair in pairs))
