"""Decides when a machine reports a tenant's byte counters. Relays and shared gateways share it.

A machine samples its counters every ``SAMPLE_S``. In a small cluster it reports each sample. In a
large one that would fill the servers' log, so a tenant's bytes wait for the first of these:

- the tenant's fixed second in each ``INTERVAL_S``, which a hash spreads over the interval;
- a backlog of more than ``MAX_BACKLOG_BYTES``;
- a reason that only the machine knows, such as its own stop (``expedite``).

The schedule bounds what a dead machine loses. It cannot make a byte count twice, because a report
has the counters' values, of which the servers add only the growth.
"""

from dataclasses import dataclass
from math import inf
from typing import Generic, TypeVar
from zlib import crc32

SAMPLE_S = 30.0
INTERVAL_S = 900
MAX_BACKLOG_BYTES = 100_000_000  # of all of a tenant's counters together

KeyT = TypeVar("KeyT", bound=int | str)  # by which the machine knows a tenant


@dataclass(slots=True)
class _Backlog:
    due_at: float
    size: int = 0  # in bytes


class UsageSchedule(Generic[KeyT]):
    """The tenants whose last sample the servers have not confirmed, and when each is due."""

    def __init__(self) -> None:
        self._backlogs: dict[KeyT, _Backlog] = {}

    def __contains__(self, tenant: KeyT) -> bool:
        """Return whether a tenant has an unconfirmed sample."""
        return tenant in self._backlogs

    def __len__(self) -> int:
        """Count the tenants that have an unconfirmed sample."""
        return len(self._backlogs)

    def add(self, now: float, tenant: KeyT, growth: int) -> None:
        """Record a sample in which a tenant's counters have grown by ``growth`` bytes."""
        backlog = self._backlogs.get(tenant)
        if backlog is None:
            wait_s = (crc32(str(tenant).encode()) - now) % INTERVAL_S
            backlog = _Backlog(now + wait_s)
            self._backlogs[tenant] = backlog
        backlog.size += growth
        if backlog.size > MAX_BACKLOG_BYTES:
            self.expedite(tenant)

    def expedite(self, tenant: KeyT) -> None:
        """Make a tenant's unconfirmed sample due at once, if it has one."""
        if backlog := self._backlogs.get(tenant):
            backlog.due_at = -inf

    def due(self, now: float, *, is_large: bool) -> list[KeyT]:
        """Return the tenants to report now. Each stays due until ``remove``."""
        if not is_large:
            return self.waiting()
        return [tenant for tenant, backlog in self._backlogs.items() if backlog.due_at <= now]

    def waiting(self) -> list[KeyT]:
        """Return all tenants with an unconfirmed sample.

        The largest backlog is first, so that a stop which is cut short loses the fewest bytes.
        """
        return sorted(self._backlogs, key=lambda tenant: -self._backlogs[tenant].size)

    def remove(self, tenant: KeyT) -> None:
        """Forget a tenant's backlog: the servers have its last sample, or the counters are gone."""
        self._backlogs.pop(tenant, None)
