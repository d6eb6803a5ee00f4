"""A server's limits on CPU time, and tenants' quotas in queues."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from time import thread_time
from typing import TypeVar

from wgmap.identifiers import TenantId
from wgmap.limits.token_bucket import Rate, RateLimiter

TENANT_SHARE = 4  # A tenant may have a quarter of what the hosts of all tenants share.
RESERVE_DIVISOR = 16  # Beyond the capacity of a full queue, a tenant may hold this part of it.
_MICROSECONDS = 1_000_000  # in a second

Item = TypeVar("Item")


def cpu_rate(*, share: float, burst_s: float) -> Rate:
    """Return the rate, in microseconds of CPU time, of the fraction ``share`` of a CPU."""
    return Rate(per_s=share * _MICROSECONDS, burst=round(burst_s * _MICROSECONDS))


class CpuBudget(RateLimiter):
    """A token bucket of CPU time, for work whose cost depends on state that its sender controls.

    Its rate comes from ``cpu_rate``.
    Do the work inside ``measure``, and only while ``debt_s`` is 0.
    """

    @contextmanager
    def measure(self, key: Hashable, now: float, free_s: float = 0.0) -> Iterator[None]:
        """Charge the CPU time that a block uses beyond ``free_s``. The block must not await."""
        started_at = thread_time()
        try:
            yield
        finally:
            self.charge_s(key, now, thread_time() - started_at - free_s)

    def charge_s(self, key: Hashable, now: float, used_s: float) -> None:
        """Charge CPU time that was measured in another way."""
        if used_s > 0:
            self.charge(key, now, round(used_s * _MICROSECONDS))


def cpu_time_s() -> float:
    """Return this thread's CPU time, the clock by which budgets are charged."""
    return thread_time()


def has_capacity(capacity: int, total: int, of_tenant: int) -> bool:
    """Return whether a shared queue with ``total`` entries accepts another from a tenant.

    A limit for each peer does not protect tenants from each other, because a tenant can enrol many
    peers. So a full queue still takes entries from tenants that have few, up to twice its size.
    """
    return total < capacity or (total < 2 * capacity and of_tenant < capacity // RESERVE_DIVISOR)


def round_robin(items: Iterable[Item], tenant_of: Callable[[Item], TenantId]) -> list[Item]:
    """Interleave items by tenant, so that truncating the list is fair to all tenants."""
    ranks = defaultdict[TenantId, Iterator[int]](count)
    return sorted(items, key=lambda item: next(ranks[tenant_of(item)]))
