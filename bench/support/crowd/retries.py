"""The waits between the copies of a simulated agent's lookups and reports.

This follows ``wgmap_agent.core.control.retries``, for a cluster of one server.
"""

import random

from wgmap_agent.core.control.retries import MAX_BACKOFF_FACTOR, MAX_HEDGE_DELAY_S
from wgmap_agent.core.control.servers import RTT_GAIN
from wgmap_agent.core.schedule import backoff
from wgmap_agent.core.settings import Settings

SETTINGS = Settings()


class RetrySchedule:
    """An agent's measurements of its server. ``rtt_s`` is 0 until there is one."""

    def __init__(self, rng: random.Random) -> None:
        self.rtt_s = 0.0
        self._rng = rng
        self._overload_delay_s = 0.0

    def wait_s(self, repeats: int) -> float:
        """Return the wait after a copy of a request. ``repeats`` is 0 for the first copy."""
        initial_s = max(
            SETTINGS.lookup_retry_s,
            min(SETTINGS.hedge_rtts * self.rtt_s, MAX_HEDGE_DELAY_S),
            min(2 * self._overload_delay_s, SETTINGS.staleness_s),
        )
        max_s = MAX_BACKOFF_FACTOR * SETTINGS.lookup_retry_s
        return backoff(initial_s, max_s, repeats, self._rng)

    def add_rtt_sample(self, sample_s: float) -> None:
        """Update the smoothed round trip."""
        if sample_s > SETTINGS.staleness_s:
            return
        if self.rtt_s / 2 < sample_s < 2 * self.rtt_s:
            self.rtt_s += RTT_GAIN * (sample_s - self.rtt_s)
        else:
            self.rtt_s = sample_s

    def detect_overload(self, delay_s: float) -> None:
        """Judge the delay from the last copy of a request to its first answer."""
        usual_s = SETTINGS.hedge_rtts * self.rtt_s or MAX_HEDGE_DELAY_S
        is_slow = delay_s > usual_s + SETTINGS.lookup_retry_s / 2
        self._overload_delay_s = delay_s if is_slow else 0.0
