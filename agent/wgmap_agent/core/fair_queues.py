"""The unread messages of the map servers, in one queue for each server and subject.

A peer decides how many notifications about it arrive, and how large they are. In a single queue,
all other messages would wait behind them. The servers also repeat whatever is not yet acknowledged,
so an agent that had fallen behind would get more work, and fall further behind.

A server's message about a peer supersedes its earlier ones. So a queue keeps its order, and loses
its oldest messages first. To the protocol that is packet loss.
"""

import itertools
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.lisp.codec import read_subject

MAX_QUEUE_BYTES = 128 << 10
MAX_TOTAL_BYTES = 4 << 20  # Beyond it, the longest queue loses messages.


class Message(NamedTuple):
    """A datagram, and the control address of its sender."""

    source: IPv6Address
    data: bytes


class _Key(NamedTuple):
    source: IPv6Address
    # A peer ID, or else the byte with the message's type, so that the negative replies to a scan
    # do not delay revocations.
    subject: int | bytes


@dataclass(slots=True)
class _Queue:
    # The datagrams with their numbers of arrival, the oldest first.
    datagrams: OrderedDict[bytes, int] = field(default_factory=OrderedDict)
    size: int = 0  # bytes


class FairQueues:
    """Queues that take turns, with one message each. ``len()`` counts the queues."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._queues = OrderedDict[_Key, _Queue]()  # in the order of their turns; none is empty
        self._size = 0  # bytes
        self._arrivals = itertools.count()
        self._last_taken = 0  # a number of arrival

    def __len__(self) -> int:
        return len(self._queues)

    def add(self, source: IPv6Address, data: bytes) -> None:
        """Queue a datagram. It replaces a copy that is still waiting."""
        key = _Key(source, read_subject(data) or data[:1])
        queue = self._queues.setdefault(key, _Queue())
        if queue.datagrams.pop(data, None) is None:
            queue.size += len(data)
            self._size += len(data)
        else:
            self._counters["datagram_repeated"] += 1
        queue.datagrams[data] = next(self._arrivals)
        while queue.size > MAX_QUEUE_BYTES:
            self._drop_oldest(key)
        while self._size > MAX_TOTAL_BYTES:
            longest, _ = max(self._queues.items(), key=lambda item: item[1].size)
            self._drop_oldest(longest)

    def take(self) -> Message | None:
        """Remove and return the next message, or return None if there is none."""
        key = next(iter(self._queues), None)
        if key is None:
            return None
        self._queues.move_to_end(key)
        data, self._last_taken = self._remove_oldest(key)
        return Message(key.source, data)

    def drop_overtaken(self, source: IPv6Address) -> None:
        """Drop a server's messages that arrived before the one that was taken last.

        Call this if that one showed a restart. The others would pass for new subscriptions.
        """
        for key in [key for key in self._queues if key.source == source]:
            for arrival in tuple(self._queues[key].datagrams.values()):
                if arrival < self._last_taken:
                    self._drop_oldest(key)

    def _drop_oldest(self, key: _Key) -> None:
        self._remove_oldest(key)
        self._counters["datagram_dropped"] += 1

    def _remove_oldest(self, key: _Key) -> tuple[bytes, int]:
        queue = self._queues[key]
        data, arrival = queue.datagrams.popitem(last=False)
        queue.size -= len(data)
        self._size -= len(data)
        if not queue.datagrams:
            del self._queues[key]
        return data, arrival
