"""Datagrams that wait while more come in than can be served: lookups first.

Packets wait for lookups. Registrations and refreshes come after them: nearly all are renewals,
which change nothing. Even in an endless flood of lookups they get a small share, so that no agent
that is up expires. Acknowledgements alternate with them: one change of a popular peer brings one
from each of its subscribers, and no lookup is to wait for thousands of those.

Within a class the sources take turns: a source that sends a thousand datagrams waits for its own,
and one that sends a single one waits for one of each other source at most.

What waited for too long is shed when its turn comes: the agent has asked another server or sends it
again, and a server that serves what is no longer of use serves nothing in time.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator

from msgspec import Struct

from wgmap.lisp.codec import (
    TYPE_ENCAPSULATED,
    TYPE_MAP_NOTIFY_ACK,
    TYPE_MAP_REGISTER,
    TYPE_MAP_REQUEST,
)
from wgmap_cluster.stream.messages import Source

MAX_WAITING = 4096  # datagrams of a class; when it is full the newest is shed and counted
MAX_WAITING_EACH = 512  # of these from one source, so that the others have room
LATE_S = 1.0  # a datagram that waited for longer is not served
SHARE = 16  # of so many datagrams that are served one is no lookup, if any waits
_REFRESH = 0x40  # the s bit, in the second byte of a Map-Request


class Waiting(Struct, frozen=True):
    """A datagram that was received."""

    data: bytes
    source: Source
    at: float  # when
    until: float | None = None  # what it waited for came, and is good until then: see Again


class Turns:
    """Datagrams of one class: each source has its own, and they take turns."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._sources: OrderedDict[str, deque[Waiting]] = OrderedDict()
        self.count = 0

    def add(self, waiting: Waiting) -> bool:
        """Take a datagram in; False where it does not fit. One that comes again had its place."""
        address = waiting.source[0]
        full = self.count >= self._most or len(self._sources.get(address, ())) >= MAX_WAITING_EACH
        if full and waiting.until is None:
            return False
        self._sources.setdefault(address, deque()).append(waiting)
        self.count += 1
        return True

    def take(self) -> Waiting:
        """Take the first of the source whose turn it is; KeyError where there is none."""
        address, own = self._sources.popitem(last=False)
        taken = own.popleft()
        if own:
            self._sources[address] = own
        self.count -= 1
        return taken


class Backlog:
    """Datagrams in the order in which they are to be served; bounded."""

    def __init__(self, counters: Counter[str], most: int = MAX_WAITING) -> None:
        """Shed datagrams are counted: ``shed.lookup``, ``.later``, ``.ack``, ``.late``."""
        self._counters = counters
        self._first, self._later = Turns(most), Turns(most)
        self._acks = Turns(most)
        self._turn = 0
        self._is_turn_of_acks = False

    @property
    def waiting(self) -> int:
        """How many wait."""
        return self._first.count + self._later.count + self._acks.count

    def add(self, data: bytes, source: Source, at: float, until: float | None = None) -> None:
        """Take a datagram in, or shed it; ``at`` and ``until``: see Waiting."""
        if is_later(data):
            turns = self._later
            counter = "shed.later"
        elif data and data[0] >> 4 == TYPE_MAP_NOTIFY_ACK:
            turns = self._acks
            counter = "shed.ack"
        else:
            turns = self._first
            counter = "shed.lookup"
        if not turns.add(Waiting(data, source, at, until)):
            self._counters[counter] += 1

    def take(self) -> Iterator[Waiting]:
        """Take out one after the other, those first that cannot wait."""
        while self.waiting:
            self._turn = (self._turn + 1) % SHARE
            others = self._later.count + self._acks.count
            if self._first.count and (self._turn or not others):
                yield self._first.take()
                continue
            self._is_turn_of_acks = not self._is_turn_of_acks
            is_ack = self._acks.count and (self._is_turn_of_acks or not self._later.count)
            yield (self._acks if is_ack else self._later).take()

    def is_late(self, waiting: Waiting, now: float) -> bool:
        """Tell whether what was taken is not worth serving any more, and count it if so."""
        late = waiting.until is None and now - waiting.at > LATE_S  # a refresh has its own end
        if late:
            self._counters["shed.late"] += 1
        return late


def is_later(data: bytes) -> bool:
    """Tell whether a datagram is a registration or a refresh, by its first bytes."""
    kind = data[0] >> 4 if data else 0
    refresh = kind == TYPE_MAP_REQUEST and len(data) > 1 and data[1] & _REFRESH
    return kind == TYPE_MAP_REGISTER or bool(refresh)


def is_lookup(data: bytes) -> bool:
    """Tell whether packets wait for the answer: to a Map-Request without the s bit, or an ECM."""
    return (
        bool(data) and data[0] >> 4 in (TYPE_MAP_REQUEST, TYPE_ENCAPSULATED) and not is_later(data)
    )
