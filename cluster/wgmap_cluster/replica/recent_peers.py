"""The peers that were seen within a sliding window of time, without a timestamp for each peer.

The window is divided into slots, each with a bitmap of the peers that were seen in it. When a slot
leaves the window, so do those of its peers that are in no later slot. Times are rounded up to the
end of their slot, so no peer leaves early.
"""

from math import ceil

from wgmap_cluster.state.peer_set import PeerSet

SLOTS = 120  # in a window; each takes 140 KB for a million peers


class RecentPeers:
    """The peers that were seen in the last ``window_s`` seconds.

    Attributes:
        peers: These peers, as of the last call of ``expire``.
    """

    def __init__(self, window_s: float, slots: int = SLOTS) -> None:
        self.peers = PeerSet()
        self.window_s = window_s
        self._slot_s = window_s / slots
        self._slots: dict[int, PeerSet] = {}  # by their end, in multiples of ``_slot_s``

    def add(self, seen_at: float, peers: PeerSet) -> None:
        """Record that peers were seen at a time, which may be before that of an earlier call."""
        if peers:
            slot = ceil(seen_at / self._slot_s)
            self._slots[slot] = self._slots.get(slot, PeerSet()) | peers
            self.peers |= peers

    def expire(self, now: float) -> list[tuple[float, PeerSet]]:
        """Remove the peers that have left the window. Return them, by when they were last seen."""
        expired = []
        while self._slots and (slot := min(self._slots)) * self._slot_s <= now - self.window_s:
            gone = self._slots.pop(slot)
            for later in reversed(self._slots.values()):
                gone -= later
                if not gone:
                    break
            if gone:
                self.peers -= gone
                expired.append((slot * self._slot_s, gone))
        return expired
