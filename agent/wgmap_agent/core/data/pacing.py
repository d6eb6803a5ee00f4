"""The pacing of handshake retries across all tunnels.

When hundreds of handshakes begin together, they are late because of each other. Their retries would
add to the work of the same CPUs and map servers, until no answer arrives in time any more. So
each attempt counts as a fixed amount of work, and a retry waits for the work that is ahead of it.
"""

ATTEMPT_S = 0.005  # a lookup, a notification and a handshake, with a margin for a slow machine
BURST_S = 0.25  # A backlog up to this delays no retry.
MAX_START_BACKLOG_S = 5.0  # First attempts never wait, so they must not starve the retries.


class RetryPacer:
    """A leaky bucket of handshake attempts."""

    def __init__(self) -> None:
        self._busy_until = 0.0

    def on_start(self, now: float) -> None:
        """Count the first attempt of a handshake."""
        if self._busy_until < now + MAX_START_BACKLOG_S:
            self._count_attempt(now)

    def reserve(self, now: float) -> float:
        """Count a handshake retry against the rate limit, and return the time when it may begin."""
        self._count_attempt(now)
        return max(now, self._busy_until - BURST_S)

    def _count_attempt(self, now: float) -> None:
        self._busy_until = max(self._busy_until, now) + ATTEMPT_S
