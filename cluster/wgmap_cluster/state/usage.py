"""The rule that adds the byte counters of relays and shared gateways to the tenants' totals.

A report may be lost, repeated, late or sent to several servers, and each byte must still count
once. So a machine reports *readings*, the values of counters that only grow. When they are reset, a
new *epoch* begins. Each recent epoch has a row with its highest reading, and the totals grow by the
excess over that: readings of 100, 300 and again 100 bytes add 300.

Totals never fall, so an attacker with the token of a shared gateway's machine (a seat) must not be
able to inflate them. A seat's reading counts only if a link could have carried its excess since
that seat's last one for the tenant, or else since the tenant came to the gateway. A refused reading
changes nothing, so a genuine one counts later.
"""

from collections.abc import Collection, Iterable, Iterator
from math import ceil
from operator import attrgetter

from msgspec.structs import asdict, astuple

from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import (
    FITTING_READINGS,
    MAX_SERVERS,
    Applied,
    Origin,
    Reading,
    RecordUsage,
)
from wgmap_cluster.state.rows import Epoch, Row, Traffic, Usage, tombstone
from wgmap_cluster.state.state import State

EPOCHS_PER_SOURCE = 4  # A report would count again if it arrived after so many newer epochs.
MAX_EPOCHS = EPOCHS_PER_SOURCE * (MAX_SERVERS + 2)  # of a tenant, whose gateway has two seats
MAX_TOTAL = (1 << 63) - 1  # the limit of the format
LINK_BYTES_PER_S = 100 * 10**9 // 8  # for each counter: the highest share that a tenant can have
SLACK_S = 60  # of a link's unused time are kept, for reports that are late and clocks that differ
_BY_LAST_GROWTH = attrgetter("last_reading")


def totals_of(state: State, tenant: TenantId) -> Traffic:
    """Return a tenant's total traffic through relays and shared gateways, in bytes."""
    return state.usage.get(tenant, Usage(tenant)).totals


def to_bill(traffic: Traffic) -> int:
    """Return the bytes that the operator's machines have exchanged with a tenant's own peers.

    The exit's bytes are in those already, and anybody can add to the others.
    """
    return (
        (traffic.gateway_in + traffic.gateway_out)
        + (traffic.host_in + traffic.host_out)
        + (traffic.relay_in + traffic.relay_out)
    )


def describe_totals(state: State, tenant: TenantId) -> str:
    """Format the totals that are not 0, for the audit trail."""
    totals = asdict(totals_of(state, tenant))
    return ", ".join(f"{name} {count} bytes" for name, count in totals.items() if count)


def usage_commands(
    state: State, source: str, readings: Iterable[Reading], origin: Origin | None = None
) -> Iterator[RecordUsage]:
    """Yield the ``RecordUsage`` commands for a machine's byte counters, except unchanged ones."""
    news = [reading for reading in readings if _is_news(state, reading)]
    for start in range(0, len(news), FITTING_READINGS):
        yield RecordUsage(source, tuple(news[start : start + FITTING_READINGS]), origin)


def record_usage(state: State, command: RecordUsage) -> Applied:
    """Add the growth of a machine's byte counters to the tenants' traffic totals.

    The result counts the tenants whose totals were updated.
    """
    by_tenant: dict[TenantId, list[Reading]] = {}
    for reading in command.readings:
        if _is_news(state, reading):
            by_tenant.setdefault(reading.tenant, []).append(reading)
    rows: list[Row] = []
    for tenant, readings in by_tenant.items():
        rows += _add_readings(state, tenant, command, readings)
    return Applied(tuple(rows), sum(isinstance(row, Usage) for row in rows))


def uncounted(state: State, command: RecordUsage) -> list[TenantId]:
    """Return the tenants whose reported byte counters have not been added to their totals."""
    return [reading.tenant for reading in command.readings if _is_news(state, reading)]


def _is_news(state: State, reading: Reading) -> bool:
    if state.tenant(reading.tenant) is None:
        return False
    epoch = state.epochs.get((reading.tenant, reading.epoch))
    return excess_over(reading.traffic, epoch.counted if epoch else Traffic()) != Traffic()


def _add_readings(
    state: State, tenant: TenantId, command: RecordUsage, readings: list[Reading]
) -> list[Row]:
    """Return the rows that add a machine's byte counters to one tenant's traffic totals.

    There are none if a shared gateway's machine reports more than its link could have carried.
    """
    usage = state.usage.get(tenant, Usage(tenant))
    epochs = {epoch.id: epoch for epoch in state.epochs_of(tenant)}
    source = command.source
    rows: list[Row] = []
    carried_s = 0
    for reading in readings:
        old = epochs.get(reading.epoch)
        counted = old.counted if old else Traffic()
        excess = excess_over(reading.traffic, counted)
        if command.origin is not None:
            idle_since_s = _idle_since_s(state, tenant, epochs.values(), command)
            carried_s = idle_since_s + ceil(max(astuple(excess)) / LINK_BYTES_PER_S)
            if carried_s > command.wall_s:
                return []
            carried_s = max(carried_s, command.wall_s - SLACK_S)
        usage = Usage(tenant, sum_of(usage.totals, excess), usage.readings + 1)
        new = Epoch(
            tenant, reading.epoch, source, sum_of(counted, excess), usage.readings, carried_s
        )
        epochs[new.id] = new
        rows.append(new)
        if displaced := _displaced(epochs.values(), source):
            del epochs[displaced.id]
            rows.append(tombstone(displaced))
    return [*rows, usage]


def _idle_since_s(
    state: State, tenant: TenantId, epochs: Iterable[Epoch], command: RecordUsage
) -> int:
    """Return the Unix time up to which a gateway machine's traffic for a tenant is accounted for.

    The time since then limits how many new bytes the machine can plausibly report.
    """
    of_seat = [epoch for epoch in epochs if epoch.source == command.source]
    row = state.tenant(tenant)
    if of_seat:
        since_s = max(of_seat, key=_BY_LAST_GROWTH).carried_s
    elif row and row.placement:
        since_s = row.placement.placed_s - SLACK_S
    else:
        return command.wall_s
    # A time from a clock that was far ahead must not stop the counting until that time comes.
    was_set_back = since_s > command.wall_s + SLACK_S
    return command.wall_s - SLACK_S if was_set_back else since_s


def _displaced(epochs: Collection[Epoch], source: str) -> Epoch | None:
    """Return a tenant's stalest row of byte counters (``Epoch``) to evict, if it has too many."""
    # A machine that restarts often must not displace the epoch of another that is idle.
    of_source = [epoch for epoch in epochs if epoch.source == source]
    if len(of_source) > EPOCHS_PER_SOURCE:
        return min(of_source, key=_BY_LAST_GROWTH)
    return min(epochs, key=_BY_LAST_GROWTH) if len(epochs) > MAX_EPOCHS else None


def excess_over(traffic: Traffic, counted: Traffic) -> Traffic:
    """Return by how many bytes each counter is above another reading, or else 0."""
    pairs = zip(astuple(traffic), astuple(counted), strict=True)
    return Traffic(*(max(0, new - old) for new, old in pairs))


def sum_of(first: Traffic, second: Traffic) -> Traffic:
    """Return the sum of each counter."""
    pairs = zip(astuple(first), astuple(second), strict=True)
    return Traffic(*(min(sum(pair), MAX_TOTAL) for pair in pairs))
