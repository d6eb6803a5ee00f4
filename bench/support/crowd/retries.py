"""The retransmission backoff of a simulated agent's lookups and reports.

This follows ``wgmap_agent.core.control.retries``, for a cluster of one server.
"""

import random

from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_agent.core.control.retries import MAX_BACKOFF_FACTOR, MAX_HEDGE_DELAY_S
from wgmap_agent.core.control.servers import RTT_GAIN, STALL_S, UNRESPONSIVE_S
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.settings import Settings

SETTINGS = Settings()


class RetrySchedule:
    """An agent's RTT estimate and backoff for its server. ``rtt_s`` is 0 until the first sample."""

    def __init__(self, rng: random.Random) -> None:
        self.rtt_s = 0.0
        self._rng = rng
        self._stalled_at = NEVER
        self._overload_delay_s = 0.0

    @property
    def timeout_s(self) -> float:
        """The timeout for the server's answer to a request."""
        return min(UNRESPONSIVE_S + 3 * self.rtt_s, ANSWER_TIMEOUT_S)

    def wait_s(self, repeats: int) -> float:
        """Return the backoff before the next retransmission; ``repeats`` counts from 0."""
        initial_s = max(
            SETTINGS.lookup_retry_s,
            min(SETTINGS.hedge_rtts * self.rtt_s, MAX_HEDGE_DELAY_S),
            min(2 * self._overload_delay_s, SETTINGS.staleness_s),
            self.rtt_s,
        )
        max_s = max(initial_s, MAX_BACKOFF_FACTOR * SETTINGS.lookup_retry_s)
        return backoff(initial_s, max_s, repeats, self._rng)

    def add_rtt_sample(self, now: float, asked_at: float) -> None:
        """Update the smoothed RTT from the reply to a request that was sent at ``asked_at``."""
        sample_s = now - asked_at
        if sample_s > ANSWER_TIMEOUT_S:
            return
        self._stalled_at = min(self._stalled_at, now) if sample_s > STALL_S else NEVER
        if sample_s > STALL_S and asked_at < self._stalled_at:
            return
        if self.rtt_s / 2 < sample_s < 2 * self.rtt_s:
            self.rtt_s += RTT_GAIN * (sample_s - self.rtt_s)
        else:
            self.rtt_s = sample_s

    def detect_overload(self, delay_s: float) -> None:
        """Detect server overload from the delay between a request's last copy and its answer."""
        usual_s = SETTINGS.hedge_rtts * self.rtt_s or MAX_HEDGE_DELAY_S
        is_slow = delay_s > usual_s + SETTINGS.lookup_retry_s / 2
        self._overload_delay_s = delay_s if is_slow else 0.0
