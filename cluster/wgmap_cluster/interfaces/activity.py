"""Tracks when WireGuard peers last sent a packet, and which have been silent for too long."""

from msgspec import Struct

SESSION_TIMEOUT_S = 180.0  # WireGuard's REJECT_AFTER_TIME: no session outlives it


class Activity(Struct, gc=False):
    """The time of a peer's last activity, by our own monotonic clock.

    The interface reports handshakes in wall-clock time, which may jump. So a handshake's timestamp
    is only compared with its previous value.
    """

    last_active_at: float  # A reset counts as activity too.
    resets: int = 0  # since the peer was last seen; each starts a handshake
    counters: tuple[int, float | None] = (0, None)  # received bytes, and the last handshake

    def update(self, now: float, rx_bytes: int, last_handshake: float | None) -> None:
        """Record activity if the interface's counters for the peer have changed."""
        counters = (rx_bytes, last_handshake)
        if rx_bytes and counters != self.counters:  # A reset sets rx_bytes to 0.
            self.last_active_at = now
            self.resets = 0
            self.counters = counters

    def reset_if_silent(self, now: float, timeout_s: float) -> bool:
        """Return True if the peer was silent for ``timeout_s``, and then restart that timer.

        This is counted as a reset: the caller must remove the WireGuard peer and add it again.
        """
        if now - self.last_active_at < timeout_s:
            return False
        self.last_active_at = now
        self.resets += 1
        return True
