"""The rules that split each tenant's usage into calendar months (UTC), for its bills.

The totals of ``usage`` only grow. When a month ends, the leader walks over all tenants, in several
commands, and *closes* it: it stores for each how far the totals have grown since the last month was
closed. So each byte is in exactly one month, the one in which it was reported.

A month also has the most hosts and devices that the tenant had at one time. Those numbers are
stored only before they fall, so an enrolment writes nothing more.

A deleted tenant's months move into a ``DeletedTenant`` row, which stays for KEPT_MONTHS. Start
reading at ``close_month``.
"""

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import islice, takewhile
from math import inf

import msgspec
from msgspec.structs import replace

from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import Applied, CloseMonth
from wgmap_cluster.state.rows import (
    Billing,
    Calendar,
    Closing,
    DeletedTenant,
    MonthUsage,
    Peer,
    Row,
    Tenant,
    Tombstone,
    table_of,
    tombstone,
)
from wgmap_cluster.state.state import State
from wgmap_cluster.state.usage import excess_over, sum_of, totals_of

KEPT_MONTHS = 13  # besides the open one
TENANTS_PER_COMMAND = 100  # Their rows have up to 1.7 KB each.
BEFORE_FIRST_MONTH = 0  # To close it only records the totals at which the first month begins.
EARLIEST_MONTH = 12 * 2026  # A clock that shows an earlier one has not been set.
STEP_BACK_S = 86_400.0  # The clocks must show an earlier month for so long before it opens again.
_MONTHS = msgspec.msgpack.Decoder(tuple[MonthUsage, ...])


def decode_months(data: bytes) -> tuple[MonthUsage, ...]:
    """Decode the field ``months`` of a row. Raises ValueError."""
    return _MONTHS.decode(data) if data else ()


def months_of(state: State, tenant: Tenant) -> tuple[MonthUsage, ...]:
    """Return a tenant's months, the oldest first. The last is the open one, so far."""
    month = _open_month(state, tenant)
    row = _billing(state, tenant.number)
    closed = decode_months(row.months)
    if month == BEFORE_FIRST_MONTH:
        return closed
    hosts, devices = state.count_hosts_and_devices(tenant.number)
    traffic = excess_over(totals_of(state, tenant.number), row.closed_totals)
    usage = MonthUsage(month, traffic, max(hosts, row.most_hosts), max(devices, row.most_devices))
    for part in closed:
        if part.month >= month:  # A clock that was ahead has closed it.
            usage = _added(usage, part)
    return *(each for each in closed if each.month < month), usage


class MonthJudge:
    """Decides on the leader which month to open. Clocks that are behind change no old bill."""

    def __init__(self) -> None:
        self._behind_since = inf

    def is_due(self, state: State, month: int, now: float) -> bool:
        """Return whether to propose ``CloseMonth`` for the month that the clocks show."""
        calendar = state.cluster.calendar
        is_behind = calendar is not None and month < calendar.month and not calendar.closing
        self._behind_since = min(self._behind_since, now) if is_behind else inf
        is_trusted = not is_behind or _was_ahead(state, month, now - self._behind_since)
        return month >= EARLIEST_MONTH and is_trusted and is_due(state, month)


def _was_ahead(state: State, month: int, shown_s: float) -> bool:
    """Return whether to believe clocks that show an earlier month than the open one.

    They are believed if the calendar has jumped over months, and they have gone on since then as it
    has. They are also believed if they show a month that it never had, and no later one is closed.
    """
    months = [usage.month for usage in _months_of_cluster(state)]
    earlier = [each for each in months if each <= month]
    later = months[len(earlier) :]
    # N months after a jump prove only N - 2 whole months of real time.
    has_jumped = bool(earlier) and earlier[-1] + len(later) - 2 <= month < later[0] - 1
    if shown_s < STEP_BACK_S:
        return has_jumped and len(later) == 1
    return has_jumped or (len(later) == 1 and month not in earlier)


def _months_of_cluster(state: State) -> tuple[MonthUsage, ...]:
    """Return the months of the tenant ``default``, which has existed in all of them."""
    return months_of(state, next(state.tenants_after(None)))


def is_due(state: State, month: int) -> bool:
    """Return whether ``CloseMonth`` has work to do in a month of the calendar."""
    calendar = state.cluster.calendar
    return calendar is None or calendar.month != month or calendar.closing is not None


def close_month(state: State, command: CloseMonth) -> Applied:
    """Open the command's month, and close the one before it for the next few tenants.

    A month that ends early because a clock has jumped is not lost: if ``MonthJudge`` opens it
    again, its two parts are added.
    """
    if not is_due(state, command.month):
        return Applied(subjects=0)
    cluster = state.cluster
    calendar = cluster.calendar or Calendar(
        BEFORE_FIRST_MONTH, command.wall_s if state.usage else 0
    )
    closing = calendar.closing
    if closing is None:
        if early := list(islice(_deleted_after(state, command.month), TENANTS_PER_COMMAND)):
            return Applied(tuple(_ending_in(row, command.month) for row in early))
        if command.month < calendar.month or calendar == Calendar(BEFORE_FIRST_MONTH):
            return Applied((replace(cluster, calendar=replace(calendar, month=command.month)),))
        closing = Closing(calendar.month, cluster.last_audit)
        calendar = replace(calendar, month=command.month, closing=closing)
        # No tenant is closed yet, because ``months_of`` reads the calendar from the state.
        return Applied((replace(cluster, calendar=calendar),))
    if closing.after is None and (expired := list(islice(_expired(state), TENANTS_PER_COMMAND))):
        return Applied(tuple(map(tombstone, expired)))
    tenants = list(islice(state.tenants_after(closing.after), TENANTS_PER_COMMAND))
    rows = [_closed(state, row) for row in tenants if row.first_audit <= closing.last_audit]
    is_last = len(tenants) < TENANTS_PER_COMMAND
    calendar = replace(
        calendar, closing=None if is_last else replace(closing, after=tenants[-1].number)
    )
    changed = [row for row in rows if row != _billing(state, row.tenant)]
    return Applied((*changed, replace(cluster, calendar=calendar)))


def _closed(state: State, tenant: Tenant) -> Billing:
    months = months_of(state, tenant)[-KEPT_MONTHS:]
    return Billing(tenant.number, _encode(months), totals_of(state, tenant.number))


def _expired(state: State) -> Iterator[DeletedTenant]:
    """Yield the deleted tenants that have no month of those that this closing will keep."""
    kept = _months_of_cluster(state)[-KEPT_MONTHS:]
    oldest = min((usage.month for usage in kept), default=BEFORE_FIRST_MONTH)
    return takewhile(lambda row: row.last_month < oldest, state.deleted_tenants.values())


def _deleted_after(state: State, month: int) -> Iterator[DeletedTenant]:
    """Yield the tenants that were deleted while a clock was ahead of a month."""
    calendar = state.cluster.calendar
    rows = state.deleted_tenants.values() if calendar and month < calendar.month else ()
    return (row for row in rows if row.last_month > month)


def _ending_in(row: DeletedTenant, month: int) -> DeletedTenant:
    """Return a deleted tenant whose usage of later months counts for ``month``."""
    months = decode_months(row.months)
    last = reduce(_added, (each for each in months if each.month >= month))
    earlier = (each for each in months if each.month < month)
    return replace(row, last_month=month, months=_encode((*earlier, replace(last, month=month))))


def _added(first: MonthUsage, second: MonthUsage) -> MonthUsage:
    hosts, devices = max(first.hosts, second.hosts), max(first.devices, second.devices)
    return MonthUsage(first.month, sum_of(first.traffic, second.traffic), hosts, devices)


def _open_month(state: State, tenant: Tenant) -> int:
    calendar = state.cluster.calendar
    if calendar is None:
        return BEFORE_FIRST_MONTH
    closing = calendar.closing
    if closing is None or tenant.first_audit > closing.last_audit:
        return calendar.month
    is_closed = closing.after is not None and tenant.number <= closing.after
    return calendar.month if is_closed else closing.month


def keep_peaks(state: State, applied: Applied) -> Applied:
    """Add rows with the tenants' numbers of hosts and devices, if a command lowers those."""
    if state.cluster.calendar is None:
        return applied
    losing = set(_tenants_losing_peers(state, applied.rows))
    deleted = (row.tenant for row in applied.rows if isinstance(row, DeletedTenant))
    rows = []
    for tenant in sorted(losing.difference(deleted)):
        old = _billing(state, tenant)
        hosts, devices = state.count_hosts_and_devices(tenant)
        if hosts > old.most_hosts or devices > old.most_devices:
            hosts, devices = max(hosts, old.most_hosts), max(devices, old.most_devices)
            rows.append(replace(old, most_hosts=hosts, most_devices=devices))
    return Applied((*applied.rows, *rows), applied.subjects) if rows else applied


def _tenants_losing_peers(state: State, rows: Sequence[Row]) -> Iterator[TenantId]:
    for row in rows:
        if isinstance(row, Peer):
            old = state.peers.get(row.number)
            if old is not None and (row.revoked or row.tenant != old.tenant):
                yield old.tenant
        elif isinstance(row, Tombstone) and row.table == table_of(Peer):
            yield state.tables[row.table][row.place].tenant


def rows_of_deletion(state: State, tenant: Tenant, audit_number: int) -> Iterator[Row]:
    """Yield the rows that keep the months of a tenant that is being deleted."""
    if tenant.number in state.billing:
        yield tombstone(state.billing[tenant.number])
    if months := months_of(state, tenant):
        yield DeletedTenant(
            audit_number,
            tenant.number,
            tenant.first_audit,
            tenant.name,
            tenant.description,
            months[-1].month,
            _encode(months),
        )


def _billing(state: State, tenant: TenantId) -> Billing:
    return state.billing.get(tenant) or Billing(tenant)


def _encode(months: Sequence[MonthUsage]) -> bytes:
    return msgspec.msgpack.encode(months) if months else b""
