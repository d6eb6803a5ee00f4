"""A rate limit for each sender, one for all senders together, and a reserve for quiet ones."""

from collections.abc import Hashable
from typing import NamedTuple

from wgmap.limits.token_bucket import Rate, RateLimiter


class Reserve(NamedTuple):
    """The ``tokens`` of a shared token bucket that only senders below the rate ``quiet`` get."""

    tokens: int
    quiet: Rate


class Limit:
    """A two-level rate limit: a token bucket for ``each`` sender, and one for the ``total``.

    A sender's excess is not charged to the total, so one sender cannot stop the others. Many busy
    senders together can, unless there is a ``reserve``.
    """

    def __init__(self, each: Rate, total: Rate, reserve: Reserve | None = None) -> None:
        self._each = RateLimiter(each)
        self._total = RateLimiter(total)
        self._quiet = RateLimiter(reserve.quiet) if reserve else None
        self._reserved = reserve.tokens if reserve else 0

    def allows(self, sender: Hashable, now: float) -> bool:
        """Count a sender's event, and return whether both its own and the total limit allow it.

        If senders are IP addresses, pass the key that ``sources.source_of`` returns.
        """
        if not self._each.allows(sender, now):
            return False
        is_quiet = self._quiet is not None and self._quiet.allows(sender, now)
        return self._total.allows(None, now, reserve=0 if is_quiet else self._reserved)
