"""Sums the bytes that this server relays for each tenant, for the totals in ``state.usage``.

The kernel's counters cannot be used directly: a repair of the firewall resets them, and they
outlive a tenant whose number is used again. Only their growth between two samples counts, so any
doubt is resolved in the tenant's favour.
"""

import secrets
from collections.abc import Mapping
from typing import NamedTuple

from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import Reading
from wgmap_cluster.state.rows import EPOCH_ID_BYTES, Traffic
from wgmap_cluster.state.state import State


class _Incarnation(NamedTuple):
    number: TenantId
    first_audit: int  # It tells the tenant from a later one of that number.


class RelayUsage:
    """The bytes that this server has relayed for each tenant since this replica started."""

    def __init__(self) -> None:
        self._epoch = secrets.token_bytes(EPOCH_ID_BYTES)
        self._last_sample: Mapping[TenantId, int] | None = None
        self._sums: dict[_Incarnation, int] = {}

    def add_sample(self, state: State, sample: Mapping[TenantId, int]) -> None:
        """Add the growth of the kernel's byte counters. The first sample is only the baseline."""
        last = sample if self._last_sample is None else self._last_sample
        sums = {}
        for number in {tenant.number for tenant in self._sums} | sample.keys():
            if row := state.tenant(number):
                tenant = _Incarnation(number, row.first_audit)
                growth = max(0, sample.get(number, 0) - last.get(number, 0))
                sums[tenant] = self._sums.get(tenant, 0) + growth
        self._sums = sums
        self._last_sample = sample

    def readings(self) -> list[Reading]:
        """Return each tenant's relayed bytes so far. Each byte counts both as in and as out."""
        return [
            Reading(tenant.number, self._epoch, Traffic(relay_in=count, relay_out=count))
            for tenant, count in self._sums.items()
        ]
