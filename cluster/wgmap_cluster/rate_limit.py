"""A server's limits on processor time, and tenants' room in queues."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from time import thread_time
from typing import TypeVar

from wgmap.limits.token_bucket import RateLimiter

TENANT_SHARE = 4  # A tenant may have a quarter of what the hosts of all tenants share.
RESERVE_DIVISOR = 16  # Beyond the capacity of a full queue, a tenant may hold this part of it.
_MICROSECONDS = 1_000_000  # in a second

Item = TypeVar("Item")


class ProcessorBudget(RateLimiter):
    """Limits processor time, for work whose price depends on a state that its sender can shape.

    Do the work inside ``measure``, and only while ``debt_s`` is 0.
    """

    def __init__(self, share: float, burst_s: float) -> None:
        """Each key may use ``share`` of a processor, and ``burst_s`` seconds of it at once."""
        super().__init__(share * _MICROSECONDS, round(burst_s * _MICROSECONDS))

    @contextmanager
    def measure(self, key: Hashable, now: float, free_s: float = 0.0) -> Iterator[None]:
        """Charge the processor time of a block, which must not wait, beyond ``free_s``."""
        started_at = thread_time()
        try:
            yield
        finally:
            self.charge_s(key, now, thread_time() - started_at - free_s)

    def charge_s(self, key: Hashable, now: float, used_s: float) -> None:
        """Charge processor time that was measured in another way."""
        if used_s > 0:
            self.charge(key, now, round(used_s * _MICROSECONDS))


def processor_s() -> float:
    """Return the clock by which budgets are charged: the processor time of this thread."""
    return thread_time()


def has_room(capacity: int, total: int, of_tenant: int) -> bool:
    """Return whether a queue with ``total`` entries takes another from a tenant.

    A limit for each peer does not protect tenants from each other, because a tenant can enrol many
    peers. So a full queue still takes entries from tenants that have few, up to twice its size.
    """
    return total < capacity or (total < 2 * capacity and of_tenant < capacity // RESERVE_DIVISOR)


def in_turns(items: Iterable[Item], tenant_of: Callable[[Item], int]) -> list[Item]:
    """Order a list that will be cut short: each tenant's first item, then each one's second."""
    ranks = defaultdict[int, Iterator[int]](count)
    return sorted(items, key=lambda item: next(ranks[tenant_of(item)]))
