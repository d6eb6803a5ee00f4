"""Tells when WireGuard peers were last heard, and which have been silent for too long."""

from array import array
from collections.abc import Iterable
from dataclasses import dataclass

from wgmap.wg.interface import Dump, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_cluster.stream.messages import Presence

SESSION_TIMEOUT_S = 180.0  # WireGuard's REJECT_AFTER_TIME: no session outlives it


@dataclass(slots=True)
class Activity:
    """The time of a peer's last activity, by our own monotonic clock.

    The interface reports handshakes in wall-clock time, which may jump. So a handshake's timestamp
    is only compared with its previous value.
    """

    last_active_at: float  # A reset counts as activity too.
    resets: int = 0  # since the peer was last heard; each starts a handshake
    counters: tuple[int, float | None] = (0, None)  # received bytes, and the last handshake

    def update(self, now: float, peer: PeerState) -> None:
        """Record activity if the interface's counters for the peer have changed."""
        counters = (peer.rx_bytes, peer.last_handshake)
        if peer.rx_bytes and counters != self.counters:  # A reset sets rx_bytes to 0.
            self.last_active_at = now
            self.resets = 0
            self.counters = counters

    def reset_if_silent(self, now: float, timeout_s: float) -> bool:
        """Count a reset and return True if the peer was silent for ``timeout_s``.

        The caller must then reset the peer on the interface.
        """
        if now - self.last_active_at < timeout_s:
            return False
        self.last_active_at = now
        self.resets += 1
        return True


class LastHeard:
    """Follows the counters of received bytes, which every keepalive of an agent raises."""

    def __init__(self) -> None:
        self._peers: dict[int, tuple[int, float]] = {}  # by number: the counter, and its last rise

    def update(
        self, keys: Iterable[tuple[int, PublicKey]], dump: Dump, now: float, unix_time: float
    ) -> Presence:
        """Read the peers with these numbers and keys from a dump. Raises WireGuardError.

        A peer that is seen for the first time was heard at its last handshake, if not later.
        """
        peers = {}
        numbers = array("q")
        times = array("d")
        for number, key in keys:
            received = dump.rx_bytes(key)
            known = self._peers.get(number)
            if known is not None:
                has_risen = received not in (0, known[0])  # A reset sets the counter to 0.
                heard_at = now if has_risen else known[1]
            elif handshake_s := dump.handshake_s(key):
                heard_at = now - max(0.0, unix_time - handshake_s)
            else:
                continue
            peers[number] = received, heard_at
            numbers.append(number)
            times.append(heard_at)
        self._peers = peers
        return Presence(numbers.tobytes(), times.tobytes())
