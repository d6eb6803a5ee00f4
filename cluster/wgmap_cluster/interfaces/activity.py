"""Tracks when WireGuard peers last sent a packet, and which have been silent for too long."""

from collections.abc import Iterable
from dataclasses import dataclass

from wgmap.identifiers import PeerNumber
from wgmap.wg.interface import Dump, PeerState
from wgmap.wg.keys import PublicKey

SESSION_TIMEOUT_S = 180.0  # WireGuard's REJECT_AFTER_TIME: no session outlives it


@dataclass(slots=True)
class Activity:
    """The time of a peer's last activity, by our own monotonic clock.

    The interface reports handshakes in wall-clock time, which may jump. So a handshake's timestamp
    is only compared with its previous value.
    """

    last_active_at: float  # A reset counts as activity too.
    resets: int = 0  # since the peer was last seen; each starts a handshake
    counters: tuple[int, float | None] = (0, None)  # received bytes, and the last handshake

    def update(self, now: float, peer: PeerState) -> None:
        """Record activity if the interface's counters for the peer have changed."""
        counters = (peer.rx_bytes, peer.last_handshake)
        if peer.rx_bytes and counters != self.counters:  # A reset sets rx_bytes to 0.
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


class ReceivedBytes:
    """Tracks the peers' WireGuard RX byte counters, which every keepalive of an agent raises."""

    def __init__(self) -> None:
        self._counters: dict[PeerNumber, int] = {}

    def update(self, keys: Iterable[tuple[PeerNumber, PublicKey]], dump: Dump) -> list[PeerNumber]:
        """Return the peers whose RX counter rose since the last dump. Raises WireGuardError.

        A peer's first reading does not count, since its bytes may be old. Neither does a drop to 0,
        which only means that the peer was removed and added again.
        """
        former = self._counters
        self._counters = {number: dump.rx_bytes(key) for number, key in keys}
        return [
            number
            for number, received in self._counters.items()
            if received not in (0, former.get(number, received))
        ]
