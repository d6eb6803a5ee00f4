"""Finds the hosts that have sent packets, by their WireGuard RX counters in two readings.

Looking a million keys up in a dictionary waits for memory most of the time, and would double the
cost of a reading. But the kernel lists its peers in the order in which they were added. So the
previous reading is kept as columns in that order, and the new one is walked beside it. Most batches
match as a whole. Otherwise the walk sets the peers that it passes over aside, in a dictionary.

After ``a b c d``, a reset of ``b`` gives ``a c d b``: the search for ``c`` sets ``b`` aside, where
it is found at the end. Any order thus gives the right result, also wireguard-go's random one.
"""

import threading
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain

from wgmap.identifiers import NO_PEER, PeerNumber
from wgmap.wg.interface import PackedPeers
from wgmap.wg.keys import KEY_BYTES
from wgmap_cluster.state.peer_set import PeerSet


class _Columns:
    """The keys, peer numbers and RX counters of one reading, which the next one consumes."""

    def __init__(self) -> None:
        self._keys = bytearray()
        self._numbers = array("q")
        self._counters = array("Q")
        self._next = 0  # the first position that is neither taken nor set aside
        self._set_aside: dict[bytes, int] = {}  # positions, by key

    def extend(self, batch: PackedPeers, numbers: Sequence[int]) -> None:
        """Append a batch of peers with their numbers."""
        self._keys += b"".join(batch.keys)
        self._numbers.extend(numbers)
        self._counters.extend(batch.rx_bytes)

    def take(self, batch: PackedPeers) -> tuple[Sequence[int], Sequence[int]]:
        """Return the numbers and counters that a batch's peers had in this reading.

        A peer that it lacks gets NO_PEER, and the counter that it has now.
        """
        start = self._next
        if self._keys.startswith(b"".join(batch.keys), start * KEY_BYTES):
            self._next += len(batch.keys)
            return self._numbers[start : self._next], self._counters[start : self._next]
        positions = list(map(self._find, batch.keys))
        numbers = [NO_PEER if at is None else self._numbers[at] for at in positions]
        pairs = zip(positions, batch.rx_bytes, strict=True)
        return numbers, [new if at is None else self._counters[at] for at, new in pairs]

    def _find(self, key: bytes) -> int | None:
        if key in self._set_aside:
            return self._set_aside.pop(key)
        for position in range(self._next, len(self._numbers)):
            self._next = position + 1
            start = position * KEY_BYTES
            if self._keys.startswith(key, start):
                return position
            self._set_aside[bytes(self._keys[start : start + KEY_BYTES])] = position
        return None


class ReceivedBytes:
    """Tracks the peers' WireGuard RX byte counters, which every keepalive of an agent raises."""

    def __init__(self, number_of: Callable[[bytes], PeerNumber]) -> None:
        """``number_of`` returns the host that has a key, or NO_PEER. A host is remembered."""
        self._number_of = number_of
        self._previous = _Columns()
        self._forgotten: set[bytes] = set()
        self._lock = threading.Lock()  # A reading's thread outlives the cancellation of its task.

    def forget(self, key: bytes) -> None:
        """Record that a key no longer belongs to its host. A reading may run meanwhile."""
        self._forgotten.add(key)

    def update(
        self, peers: Iterable[PackedPeers], visit: Callable[[PackedPeers, Sequence[int]], None]
    ) -> PeerSet:
        """Return the hosts whose RX counter rose since the last call. Raises WireGuardError.

        A peer's first reading does not count, since its bytes may be old. Neither does a drop to 0,
        which only means that the peer was removed and added again. ``visit`` gets each batch with
        the numbers of its hosts, so that the caller needs no pass of its own.
        """
        with self._lock:
            return PeerSet(chain.from_iterable(self._find_senders(peers, visit)))

    def _find_senders(
        self, peers: Iterable[PackedPeers], visit: Callable[[PackedPeers, Sequence[int]], None]
    ) -> Iterator[list[int]]:
        forgotten = {self._forgotten.pop() for _ in range(len(self._forgotten))}
        previous = self._previous
        self._previous = _Columns()
        for batch in peers:
            numbers, counters = previous.take(batch)
            if NO_PEER in numbers or (forgotten and not forgotten.isdisjoint(batch.keys)):
                numbers = [
                    self._number_of(key) if number == NO_PEER or key in forgotten else number
                    for number, key in zip(numbers, batch.keys, strict=True)
                ]
            self._previous.extend(batch, numbers)
            visit(batch, numbers)
            rows = zip(numbers, counters, batch.rx_bytes, strict=True)
            yield [number for number, old, new in rows if new != old and new and number]
