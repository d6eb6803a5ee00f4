"""Rate limiting for many senders, with one token bucket each, and tenants' room in queues."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from ipaddress import IPv6Address
from itertools import count
from math import inf
from time import thread_time
from typing import TypeAlias, TypeVar

from wgmap.addresses import IPAddress

MIN_SWEEP_INTERVAL_S = 1.0  # A sweep takes milliseconds, and may free nothing.
# Debt is capped because others wait for it too: a peer's subscribers, and an operator who takes its
# prefixes away.
MAX_DEBT_S = 10.0
TENANT_SHARE = 4  # A tenant may have a quarter of what the hosts of all instances share.
RESERVE_DIVISOR = 16  # Beyond the capacity of a full queue, an instance may hold this part of it.
_MICROSECONDS = 1_000_000  # in a second
_IPV6_SOURCE_BYTES = 7  # A customer usually has a /56 (RFC 6177).

Item = TypeVar("Item")
Rate: TypeAlias = tuple[float, int]  # events per second, and burst size


class RateLimiter:
    """Allows ``rate`` events per second for each key, in bursts of up to ``burst``.

    It uses the generic cell rate algorithm, and stores for each key the time at which its bucket
    will be full again. When there are ``max_keys`` keys, those with a full bucket are removed. If
    that frees nothing, all new keys share one bucket.
    """

    def __init__(self, rate: float, burst: int, max_keys: int = 1 << 17) -> None:
        self.interval_s = 1 / rate  # the time in which one token is refilled
        self._burst_s = burst / rate
        self._max_keys = max_keys
        self._full_at: dict[Hashable, float] = {}
        self._next_sweep_at = 0.0

    def allows(self, key: Hashable, now: float, cost: int = 1) -> bool:
        """Take ``cost`` tokens and return True, or return False if the bucket has too few."""
        if len(self._full_at) >= self._max_keys:
            key = self._choose_bucket(key, now)
        full_at = max(self._full_at.get(key, now), now) + cost * self.interval_s
        if full_at > now + self._burst_s:  # A difference could round up, and refuse a burst of 1.
            return False
        self._full_at[key] = full_at
        return True

    def charge(self, key: Hashable, now: float, cost: int) -> None:
        """Take ``cost`` tokens for work that was already done, even if the bucket goes into debt.

        Nothing is allowed until the debt is paid off. Debt beyond MAX_DEBT_S is waived.
        """
        if len(self._full_at) >= self._max_keys:
            key = self._choose_bucket(key, now)
        full_at = max(self._full_at.get(key, now), now) + cost * self.interval_s
        self._full_at[key] = min(full_at, now + self._burst_s + MAX_DEBT_S)

    def debt_s(self, key: Hashable, now: float) -> float:
        """Return the seconds until a key's debt is paid off, or 0 if it has none."""
        return max(0.0, self._full_at.get(key, now) - self._burst_s - now)

    def wait_s(self, key: Hashable, now: float, cost: int) -> float:
        """Return the seconds until a key has ``cost`` tokens, or 0 if it has them. Take none."""
        refill_s = max(0.0, self._full_at.get(key, now) - now)
        return max(0.0, refill_s + cost * self.interval_s - self._burst_s)

    def _choose_bucket(self, key: Hashable, now: float) -> Hashable:
        """Return ``key`` if the full table has it or can make room, else None: the shared key."""
        if key in self._full_at:
            return key
        if now >= self._next_sweep_at:
            self._full_at = {
                other: full_at for other, full_at in self._full_at.items() if full_at > now
            }
            self._next_sweep_at = now + MIN_SWEEP_INTERVAL_S
        return key if len(self._full_at) < self._max_keys else None


class Unlimited(RateLimiter):
    """A rate limiter that allows everything and stores nothing."""

    def __init__(self) -> None:
        super().__init__(inf, 0)

    def allows(self, key: Hashable, now: float, cost: int = 1) -> bool:  # noqa: ARG002
        """Return True."""
        return True

    def charge(self, key: Hashable, now: float, cost: int) -> None:
        """Do nothing."""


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


def source_of(address: IPAddress) -> bytes:
    """Return the *source* to which limits apply: an IPv4 address, or the /56 of an IPv6 address."""
    if not isinstance(address, IPv6Address):
        return address.packed
    mapped = address.ipv4_mapped
    return mapped.packed if mapped else address.packed[:_IPV6_SOURCE_BYTES]


class SourceLimiter:
    """Limits the events of each source, and those of all sources together."""

    def __init__(self, per_source: Rate, total: Rate) -> None:
        self._per_source = RateLimiter(*per_source)
        self._total = RateLimiter(*total)

    def allows(self, address: IPAddress, now: float) -> bool:
        """Charge an event to its source's limit and, if that allows it, to the total limit."""
        return self._per_source.allows(source_of(address), now) and self._total.allows(None, now)


def has_room(capacity: int, total: int, of_instance: int) -> bool:
    """Return whether a queue with ``total`` entries takes another from an instance.

    A limit for each peer does not protect tenants from each other, because a tenant can enrol many
    peers. So a full queue still takes entries from instances that have few, up to twice its size.
    """
    return total < capacity or (total < 2 * capacity and of_instance < capacity // RESERVE_DIVISOR)


def in_turns(items: Iterable[Item], instance_of: Callable[[Item], int]) -> list[Item]:
    """Order a list that will be cut short: each instance's first item, then each one's second."""
    ranks = defaultdict[int, Iterator[int]](count)
    return sorted(items, key=lambda item: next(ranks[instance_of(item)]))
