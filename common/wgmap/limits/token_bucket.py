"""Rate limits for servers and agents: a token bucket for each sender. No I/O."""

from collections.abc import Hashable
from math import inf
from typing import NamedTuple

MIN_SWEEP_INTERVAL_S = 1.0  # A sweep takes milliseconds, and may free nothing.
# Debt is capped because others wait for it too: a peer's subscribers, and an operator who takes its
# prefixes away.
MAX_DEBT_S = 10.0
_ROUNDING = 1e-3  # in tokens; a sum of many intervals may exceed the burst by a rounding error


class Rate(NamedTuple):
    """The parameters of a token bucket. A token is an event, or a unit of cost such as a byte."""

    per_s: float  # tokens that are refilled in a second
    burst: int  # tokens in a full bucket


class RateLimiter:
    """Allows events at a ``Rate``, with one token bucket for each key.

    It uses the generic cell rate algorithm, and stores for each key the time at which its bucket
    will be full again. When there are ``max_keys`` keys, those with a full bucket are removed. If
    that frees nothing, all new keys share one bucket. A single limit for all uses the key None.
    """

    def __init__(self, rate: Rate, max_keys: int = 1 << 17) -> None:
        self.interval_s = 1 / rate.per_s  # the time in which one token is refilled
        self._burst_s = rate.burst / rate.per_s
        self._max_keys = max_keys
        self._full_at: dict[Hashable, float] = {}
        self._next_sweep_at = 0.0

    def allows(self, key: Hashable, now: float, cost: int = 1, *, reserve: int = 0) -> bool:
        """Take ``cost`` tokens and return True, or return False if the bucket has too few.

        The last ``reserve`` tokens are left for more urgent events.
        """
        if len(self._full_at) >= self._max_keys:
            key = self._choose_bucket(key, now)
        full_at = max(self._full_at.get(key, now), now) + cost * self.interval_s
        if full_at + (reserve - _ROUNDING) * self.interval_s > now + self._burst_s:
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
        """Return the key of the token bucket to use while the table of buckets is full.

        That is ``key`` if it has a bucket, or if removing refilled buckets makes room for one.
        Otherwise it is None, the key of the bucket that all new senders share.
        """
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
        super().__init__(Rate(per_s=inf, burst=0))

    def allows(self, key: Hashable, now: float, cost: int = 1, *, reserve: int = 0) -> bool:  # noqa: ARG002
        """Return True, because there is no rate limit."""
        return True

    def charge(self, key: Hashable, now: float, cost: int) -> None:
        """Do nothing, because there is no token bucket to charge."""
