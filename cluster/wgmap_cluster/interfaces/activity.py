"""How long a WireGuard peer has been silent."""

from dataclasses import dataclass

from wgmap.wg.device import PeerState

SESSION_TIMEOUT_S = 180.0  # REJECT_AFTER_TIME: whatever session there was has ended


@dataclass(slots=True)
class Activity:
    """When a peer was last seen to be active, by our clock alone: handshakes carry wall time."""

    since: float  # when it was active, or reset
    resets: int = 0  # in a row: each starts a handshake
    counters: tuple[int, float | None] = (0, None)

    def update(self, now: float, peer: PeerState) -> None:
        """Take in what the device says of the peer."""
        counters = peer.rx_bytes, peer.last_handshake
        if peer.rx_bytes and counters != self.counters:  # 0: it was reset
            self.since, self.resets, self.counters = now, 0, counters

    def must_reset(self, now: float, timeout_s: float) -> bool:
        """Say whether the peer was silent for too long; it counts as reset then."""
        if now - self.since < timeout_s:
            return False
        self.since, self.resets = now, self.resets + 1
        return True
