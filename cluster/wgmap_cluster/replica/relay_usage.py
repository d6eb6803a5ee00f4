"""Sums the bytes that this server relays for each tenant, for the totals in ``state.usage``.

The kernel's counters cannot be used directly: a repair of the firewall resets them, and they
outlive a tenant whose number is used again. Only their growth between two samples counts, so any
doubt is resolved in the tenant's favour.

``UsageSchedule`` says when a sum goes to the log. A suspended tenant's is due at once, because its
deletion may follow, and waits for it (``ServerNote.owes_usage``). So does the removal of this
server, for all sums. Nothing here does I/O.
"""

import secrets
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from wgmap.identifiers import TenantId
from wgmap.protocol.usage_schedule import UsageSchedule, report_interval_s
from wgmap_cluster.state.commands import FITTING_READINGS, Reading, RecordUsage
from wgmap_cluster.state.machine import MAX_ROWS, Machine
from wgmap_cluster.state.rows import EPOCH_ID_BYTES, Tenant, Traffic


class _Sum(NamedTuple):
    first_audit: int  # It tells the tenant from a later one of that number.
    size: int  # in bytes


class RelayUsage:
    """The bytes that this server has relayed for each tenant since this replica started."""

    def __init__(self, server_name: str, machine: Machine) -> None:
        self._source = server_name
        self._machine = machine
        self._epoch = secrets.token_bytes(EPOCH_ID_BYTES)
        self._last_sample: Mapping[TenantId, int] | None = None
        self._sums: dict[TenantId, _Sum] = {}
        self._schedule = UsageSchedule[TenantId]()
        self._suspended: set[TenantId] = set()  # of the tenants in the schedule
        self._index = machine.index  # of the log, up to which ``_suspended`` is complete

    def add_sample(self, now: float, sample: Mapping[TenantId, int]) -> None:
        """Add the growth of the kernel's byte counters. The first sample is only the baseline."""
        last = sample if self._last_sample is None else self._last_sample
        self._last_sample = sample
        for number, count in sample.items() - last.items():
            growth = count - last.get(number, 0)
            row = self._machine.state.tenant(number)
            if row is None or growth <= 0:
                continue
            self._sums[number] = _Sum(row.first_audit, self._size(number) + growth)
            self._schedule.add(now, number, 2 * growth)  # Each byte counts both as in and as out.
            if row.suspended:
                self._suspended.add(number)

    def suspended(self) -> list[TenantId]:
        """Return the tenants that were suspended with relayed bytes which the log lacks."""
        since = self._index
        self._index = self._machine.index
        if not self._schedule:
            return []
        changes = self._machine.changes.since(since, MAX_ROWS + 1)
        if changes is None:
            changed = self._schedule.waiting()
        else:
            changed = [row.number for row in changes.rows if type(row) is Tenant]
        for number in changed:
            if number in self._schedule and self._machine.state.is_suspended(number):
                self._suspended.add(number)
        return sorted(self._suspended)

    def due(self, now: float) -> list[TenantId]:
        """Return the tenants whose sums must go to the log after a sample."""
        return self._schedule.due(now, report_interval_s(is_large=self._machine.state.is_large))

    def remaining(self) -> list[TenantId]:
        """Return the tenants whose sums must go to the log before the replica stops."""
        return self._schedule.waiting()

    def commands(self, tenants: list[TenantId]) -> Iterator[RecordUsage]:
        """Yield the commands that record some tenants' sums, each from the state at that time."""
        for start in range(0, len(tenants), FITTING_READINGS):
            if readings := tuple(self._readings(tenants[start : start + FITTING_READINGS])):
                yield RecordUsage(self._source, readings)

    def on_recorded(self, command: RecordUsage) -> None:
        """Record that the log has a command of ``commands``. Call it before the next sample."""
        for reading in command.readings:
            self._unschedule(reading.tenant)

    def _readings(self, tenants: Iterable[TenantId]) -> Iterator[Reading]:
        """Yield the tenants' sums, and forget those of deleted tenants."""
        for number in tenants:
            if size := self._size(number):
                yield Reading(number, self._epoch, Traffic(relay_in=size, relay_out=size))
            else:
                self._sums.pop(number, None)
                self._unschedule(number)

    def _size(self, number: TenantId) -> int:
        """Return the bytes that were relayed for the tenant that has a number now."""
        row = self._machine.state.tenant(number)
        known = self._sums.get(number)
        return known.size if row and known and known.first_audit == row.first_audit else 0

    def _unschedule(self, number: TenantId) -> None:
        self._schedule.remove(number)
        self._suspended.discard(number)
