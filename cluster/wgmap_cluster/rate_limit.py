"""A token bucket for each of many senders."""

from collections.abc import Hashable

SWEEP_S = 1.0  # at least between two sweeps: one takes milliseconds, and may free nothing


class Limit:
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
        if len(self._full_at) >= self._most and name not in self._full_at:
            if now >= self._sweep_at:
                self._full_at = {one: at for one, at in self._full_at.items() if at > now}
                self._sweep_at = now + SWEEP_S
            name = name if len(self._full_at) < self._most else None
        full_at = max(self._full_at.get(name, now), now) + times * self.every
        if full_at - now > self._slack:
            return False
        self._full_at[name] = full_at
        return True
