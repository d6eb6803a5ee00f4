"""The bounded priority queue of datagrams that arrive faster than they can be served.

The tenants take turns by the time that they have used (``shares``), however many sources each
has. The datagrams of a tenant are in three classes:

- Lookups and DNS queries come first, because application packets wait for them.
- Registrations and refreshes can be deferred: nearly all are renewals, which change nothing. They
  keep a small share even in an endless flood of lookups, so that no live agent's mapping expires.
- Acknowledgements alternate with the second class. One change of a popular peer brings an
  acknowledgement from each subscriber, and no lookup should wait for thousands of them.

Within a class, the sources are served round-robin. One that sends a thousand datagrams waits for
its own.

A datagram that has waited too long is shed. Its sender has retried or asked another server by then,
and a server that spends its time on stale requests answers none in time. A queue of lookups that
never runs empty is a *standing queue* (RFC 8289, section 3.1), and sheds much sooner. Each of its
answers would otherwise be too old for the agent, whose next lookup would keep the overload going.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from math import inf

from msgspec import Struct

from wgmap.lisp.codec import (
    TYPE_ENCAPSULATED,
    TYPE_MAP_NOTIFY_ACK,
    TYPE_MAP_REGISTER,
    TYPE_MAP_REQUEST,
)
from wgmap.protocol import following
from wgmap.protocol.parts import packet_count
from wgmap_cluster.responder.lookups import REFRESH_BIT
from wgmap_cluster.responder.shares import Room, Scale, TenantTime, Turns, unscaled
from wgmap_cluster.stream.messages import Source

MAX_QUEUED = 4096  # packets of a tenant in one class; further ones are shed and counted
TENANT_QUEUED = 1024  # likewise of a tenant with the default limits
MAX_QUEUED_PER_SOURCE = 512  # in one class, so that other sources have room
MAX_WAIT_S = 1.0  # also the time after which a queue is standing
STANDING_WAIT_S = 0.1  # Then an agent repeats its lookup.
RESERVED_TURN = 16  # One turn in this many goes to the other classes, if they have datagrams.
_LOOKUPS = "lookup"
_DEFERRED = "later"
_ACKS = "ack"
_CLASSES = (_LOOKUPS, _DEFERRED, _ACKS)  # as the counters name them
_TYPE_SHIFT = 4  # The message type is the upper half of the first byte (RFC 9301, section 5.1).


class QueuedDatagram(Struct, frozen=True):
    """A datagram in the backlog."""

    data: bytes
    source: Source
    received_at: float
    tenant: int  # or its ``poll_account``
    deadline: float | None = None  # only if it was requeued: see ``actions.Requeue``
    is_dns: bool = False


class _ClassQueue:
    """The datagrams of one tenant in one class: a FIFO queue for each source address."""

    def __init__(self) -> None:
        self.sources = OrderedDict[str, deque[QueuedDatagram]]()
        self._busy_since = 0.0
        self._shed_at = -inf

    def __bool__(self) -> bool:
        return bool(self.sources)

    def is_standing(self, now: float) -> bool:
        """Return whether the queue has not caught up for MAX_WAIT_S."""
        return now - self._busy_since > MAX_WAIT_S

    def add(self, datagram: QueuedDatagram) -> None:
        """Queue a datagram behind the others of its source."""
        # A queue that is empty only because it sheds has not caught up.
        if not self.sources and datagram.received_at > self._shed_at + MAX_WAIT_S:
            self._busy_since = datagram.received_at
        self.sources.setdefault(datagram.source[0], deque()).append(datagram)

    def pop(
        self, now: float, max_wait_s: float
    ) -> tuple[QueuedDatagram | None, list[QueuedDatagram]]:
        """Remove and return the next datagram that is not late, and the late ones before it.

        A requeued datagram is never late here, because it has a deadline of its own.
        """
        late: list[QueuedDatagram] = []
        while self.sources:
            address, queue = self.sources.popitem(last=False)
            datagram = queue.popleft()
            if queue:
                self.sources[address] = queue
            if datagram.deadline is not None or now - datagram.received_at <= max_wait_s:
                return datagram, late
            late.append(datagram)
            self._shed_at = now
        return None, late


class _TenantQueues:
    """The datagrams of one tenant, and the turns of their classes."""

    def __init__(self) -> None:
        self.classes = {name: _ClassQueue() for name in _CLASSES}
        self._turn = 0
        self._is_turn_of_acks = False

    def next_class(self) -> str:
        """Begin the next turn, and return its class."""
        lookups, deferred, acks = self.classes.values()
        self._turn = (self._turn + 1) % RESERVED_TURN
        if lookups and (self._turn or not (deferred or acks)):
            return _LOOKUPS
        self._is_turn_of_acks = not self._is_turn_of_acks
        return _ACKS if acks and (self._is_turn_of_acks or not deferred) else _DEFERRED


class Backlog:
    """The queues of all tenants. ``size`` is the number of datagrams in them.

    Shed datagrams are counted as ``shed.lookup``, ``shed.later`` (the deferrable class) or
    ``shed.ack`` if their queue was full, and as ``shed.late`` if they waited too long. Those of
    a tenant that is low on time count as ``rejected.tenant_limited``: the server is not overloaded.
    """

    def __init__(
        self,
        counters: Counter[str],
        accounts: TenantTime,
        capacity: int = MAX_QUEUED,
        scale: Scale = unscaled,
    ) -> None:
        """``capacity`` is for each class. The caller charges ``accounts`` for each datagram."""
        self._counters = counters
        self._accounts = accounts
        self._turns = Turns(accounts)
        self._tenants = defaultdict[int, _TenantQueues](_TenantQueues)
        self._rooms = {name: Room(capacity, TENANT_QUEUED, scale) for name in _CLASSES}
        self.size = 0

    def add(self, datagram: QueuedDatagram) -> None:
        """Queue a datagram in its class, or shed it if there is no room.

        A requeued datagram is always accepted, because it was admitted once already.
        """
        name = _class_of(datagram)
        tenant = datagram.tenant
        address = datagram.source[0]
        packets = packet_count(len(datagram.data))
        room = self._rooms[name]
        queue = self._tenants[tenant].classes[name]
        # A source leaves as much room as it takes, so many of them together still leave some.
        queued = len(queue.sources.get(address, ()))
        left = room.limit(tenant) - room.held[tenant] - packets
        is_full = room.is_full(tenant) or queued >= MAX_QUEUED_PER_SOURCE or queued > left
        if is_full and datagram.deadline is None:
            self._count_shed(name, tenant, datagram.received_at)
            return
        queue.add(datagram)
        room.count(tenant, packets)
        self.size += 1
        self._turns.add(tenant, datagram.received_at)

    def next_due(self) -> float:
        """Return the time from which ``pop`` has work to do, or infinity."""
        return self._turns.next_due()

    def pop(self, now: float) -> QueuedDatagram | None:
        """Remove and return the next datagram, or None if no tenant has one and time for it.

        Late datagrams are shed on the way. In an overload they are most, so they take no turns.
        """
        while (tenant := self._turns.pop(now)) is not None:
            queues = self._tenants[tenant]
            datagram = self._pop_from(tenant, queues.next_class(), now)
            if any(queues.classes.values()):
                self._turns.add(tenant, now)
            if datagram is not None:
                return datagram
        return None

    def _pop_from(self, tenant: int, name: str, now: float) -> QueuedDatagram | None:
        queue = self._tenants[tenant].classes[name]
        is_standing = name == _LOOKUPS and queue.is_standing(now)
        # The turns of a tenant that is held back are too far apart for the short limit.
        is_strict = is_standing and not self._accounts.is_low(tenant, now)
        datagram, late = queue.pop(now, STANDING_WAIT_S if is_strict else MAX_WAIT_S)
        if late:
            self._count_shed("late", tenant, now, len(late))
        for removed in filter(None, (*late, datagram)):
            self._rooms[name].count(tenant, -packet_count(len(removed.data)))
            self.size -= 1
        return datagram

    def _count_shed(self, reason: str, tenant: int, now: float, count: int = 1) -> None:
        is_low = self._accounts.is_low(tenant, now)
        self._counters["rejected.tenant_limited" if is_low else f"shed.{reason}"] += count


def _class_of(datagram: QueuedDatagram) -> str:
    data = datagram.data
    if datagram.is_dns:
        return _LOOKUPS
    if is_deferrable(data):
        return _DEFERRED
    return _ACKS if data and data[0] >> _TYPE_SHIFT == TYPE_MAP_NOTIFY_ACK else _LOOKUPS


def is_deferrable(data: bytes) -> bool:
    """Return whether a datagram is a Map-Register, a refresh or a report, by its first bytes."""
    message_type = data[0] >> _TYPE_SHIFT if data else 0
    is_refresh = message_type == TYPE_MAP_REQUEST and len(data) > 1 and data[1] & REFRESH_BIT
    return message_type == TYPE_MAP_REGISTER or bool(is_refresh) or data[:2] == following.MESSAGE


def is_lookup(data: bytes) -> bool:
    """Return whether a datagram is a Map-Request, bare or encapsulated, and not a refresh."""
    return (
        bool(data)
        and data[0] >> _TYPE_SHIFT in (TYPE_MAP_REQUEST, TYPE_ENCAPSULATED)
        and not is_deferrable(data)
    )
