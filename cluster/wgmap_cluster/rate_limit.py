"""A token bucket for each of many senders."""

from collections.abc import Hashable
from math import inf

SWEEP_S = 1.0  # at least between two sweeps: one takes milliseconds, and may free nothing
# Others wait with a debtor: the subscribers of a peer, and an operator who takes its prefixes away.
MAX_DEBT_S = 10.0


class RateLimiter:
    """``rate`` events a second for each name, ``burst`` at once.

    A name's number is the time at which its bucket is full again (the generic cell rate
    algorithm). Names whose bucket is full need none: they are swept out when there are ``most`` of
    them; where all are busy the limit holds for new ones together.
    """

    def __init__(self, rate: float, burst: int, most: int = 1 << 17) -> None:
        self.every = 1 / rate  # seconds
        self._slack = burst / rate
        self._most = most
        self._full_at: dict[Hashable, float] = {}
        self._sweep_at = 0.0

    def allows(self, name: Hashable, now: float, times: int = 1) -> bool:
        """Say whether it may happen now (so many times at once), and count it if so."""
        if len(self._full_at) >= self._most:
            name = self._bucket(name, now)
        full_at = max(self._full_at.get(name, now), now) + times * self.every
        if full_at - now > self._slack:
            return False
        self._full_at[name] = full_at
        return True

    def charge(self, name: Hashable, now: float, times: int) -> None:
        """Count what has happened already. Nothing is allowed until a debt is paid off.

        Debt beyond MAX_DEBT_S is waived.
        """
        if len(self._full_at) >= self._most:
            name = self._bucket(name, now)
        full_at = max(self._full_at.get(name, now), now) + times * self.every
        self._full_at[name] = min(full_at, now + self._slack + MAX_DEBT_S)

    def debt_s(self, name: Hashable, now: float) -> float:
        """Return the seconds until a name's debt is paid off; 0 if it has none."""
        return max(0.0, self._full_at.get(name, now) - self._slack - now)

    def _bucket(self, name: Hashable, now: float) -> Hashable:
        """Return a name's key in a full table: itself, or None for the shared bucket."""
        if name in self._full_at:
            return name
        if now >= self._sweep_at:
            self._full_at = {key: at for key, at in self._full_at.items() if at > now}
            self._sweep_at = now + SWEEP_S
        return name if len(self._full_at) < self._most else None


class Unlimited(RateLimiter):
    """A limit that allows everything and stores nothing."""

    def __init__(self) -> None:
        super().__init__(inf, 0)

    def allows(self, name: Hashable, now: float, times: int = 1) -> bool:  # noqa: ARG002
        """Return True."""
        return True

    def charge(self, name: Hashable, now: float, times: int) -> None:
        """Count nothing."""
