"""Fair queuing (RFC 970) of received messages that the agent has not processed yet.

A peer decides how many early messages it sends, and how many notifications about it arrive. In a
single queue, all other messages would wait behind them. Servers and agents also repeat whatever is
not yet acknowledged, so an agent that had fallen behind would get more work, and fall further
behind.

A queue keeps its order, and loses its oldest messages first, which are the most likely to have been
superseded or repeated. To the protocols that is packet loss.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from hashlib import blake2s
from ipaddress import IPv6Address
from typing import Generic, NamedTuple, TypeVar

from wgmap.limits.sources import source_of
from wgmap.lisp.codec import read_subject
from wgmap.net.received import Received
from wgmap_agent.core.data.early_crypto import KEY_MESSAGES, MessageType
from wgmap_agent.core.schedule import NEVER

MAX_TOTAL_BYTES = 4 << 20  # Beyond it, the longest queue loses its older half.
MAX_SUBJECT_BYTES = 128 << 10  # of one server's messages about one peer
# A message of the data port is dropped after this time in its queue. Its sender has repeated it by
# then, and it could end a tunnel that has come up meanwhile.
MAX_WAIT_S = 2.0
MESSAGE_OVERHEAD_BYTES = 512  # the memory of such a message besides its data
SOURCE_BUCKETS = 128  # Sources can be forged, so they share a fixed number of queues.
READ_AHEAD = 64  # datagrams that are read from the data port for each message that is taken
# A socket is a single queue, in which a revocation would wait behind the many parts of the
# notifications about its peer. So the servers' socket is emptied before a message is taken, in
# reads between which other work runs. The data port, which anybody can flood, might never be empty.
SERVER_READ_AHEAD = 512
SERVER_READS = 16  # Together they are more than the socket holds.
_SETUP_TYPES = tuple(bytes((kind,)) for kind in (MessageType.SYNC, *KEY_MESSAGES))


class Message(NamedTuple):
    """A map server's whole message, and the control address of its sender."""

    source: IPv6Address
    data: bytes


M = TypeVar("M", Message, Received)


@dataclass(slots=True)
class _Queue(Generic[M]):
    # The messages with their times of arrival, the oldest first.
    messages: OrderedDict[M, float] = field(default_factory=OrderedDict)
    size: int = 0  # bytes


class FairQueues(Generic[M]):
    """Queues that are served round robin, one message at a time. ``len()`` counts the queues."""

    _max_queue_bytes = MAX_TOTAL_BYTES
    _read_ahead = READ_AHEAD
    _reads = 1
    _max_wait_s = NEVER
    _overhead_bytes = 0  # of each message
    _is_last_message_final = False  # Then a repeat is queued last. Otherwise it is dropped.

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        # These are in round-robin order, and none is empty.
        self._queues: OrderedDict[Hashable, _Queue[M]] = OrderedDict()
        self._size = 0  # bytes
        self._full_reads = 0  # since the socket was last empty
        self._last_taken = -NEVER  # the time of arrival of the message that was taken last

    def __len__(self) -> int:
        return len(self._queues)

    def _classify(self, message: M) -> Hashable:
        """Return the key of a message's queue."""
        raise NotImplementedError

    def read_ahead(self, receive: Callable[[], M | None]) -> list[M]:
        """Read a batch of messages from the socket, to be queued before the next one is dequeued.

        ``receive`` reads one datagram, and returns the message that it completes, if any. It raises
        BlockingIOError if there is no datagram.
        """
        arrived = []
        self._full_reads += 1
        try:
            for _ in range(self._read_ahead):
                if message := receive():
                    arrived.append(message)  # noqa: PERF401  # An exception may end the loop.
        except BlockingIOError:
            self._full_reads = 0
        return arrived

    @property
    def is_read_due(self) -> bool:
        """Whether ``read_ahead`` must be called again before a message can be taken."""
        return self._full_reads % self._reads != 0

    def add(self, now: float, message: M) -> None:
        """Queue a message. A queue never holds two copies of it."""
        key = self._classify(message)
        queue = self._queues.setdefault(key, _Queue())
        if message in queue.messages:
            self._counters["datagram_repeated"] += 1
            if self._is_last_message_final:
                queue.messages[message] = now
                queue.messages.move_to_end(message)
            return
        queue.messages[message] = now
        size = len(message.data) + self._overhead_bytes
        queue.size += size
        self._size += size
        while queue.size > self._max_queue_bytes:
            self._drop_oldest(key)
        while self._size > MAX_TOTAL_BYTES:
            # A flood must not cause this search for each of its messages (RFC 8290, section 4.1).
            key, longest = max(self._queues.items(), key=lambda item: item[1].size)
            for _ in range(max(1, len(longest.messages) // 2)):
                self._drop_oldest(key)

    def take(self, now: float) -> M | None:
        """Remove and return the next message that has not waited too long, if there is one."""
        while self._queues and not self.is_read_due:
            key, queue = next(iter(self._queues.items()))
            if now - next(iter(queue.messages.values())) > self._max_wait_s:
                self._drop_oldest(key)
                continue
            self._queues.move_to_end(key)
            message, self._last_taken = self._remove_oldest(key)
            return message
        return None

    def _drop_oldest(self, key: Hashable) -> None:
        self._remove_oldest(key)
        self._counters["datagram_dropped"] += 1

    def _remove_oldest(self, key: Hashable) -> tuple[M, float]:
        queue = self._queues[key]
        message, arrival = queue.messages.popitem(last=False)
        size = len(message.data) + self._overhead_bytes
        queue.size -= size
        self._size -= size
        if not queue.messages:
            del self._queues[key]
        return message, arrival


class ServerQueues(FairQueues[Message]):
    """The fair queues of map servers' messages: one for each server and peer or message type."""

    _max_queue_bytes = MAX_SUBJECT_BYTES
    _read_ahead = SERVER_READ_AHEAD
    _reads = SERVER_READS
    _is_last_message_final = True  # A message about a peer supersedes the earlier ones.

    def _classify(self, message: Message) -> Hashable:
        # The subject is a peer ID, or else the byte with the message's type, so that the negative
        # replies to a scan do not delay revocations.
        return message.source, read_subject(message.data) or message.data[:1]

    def drop_overtaken(self, source: IPv6Address) -> None:
        """Drop a server's queued messages that arrived before the last dequeued one.

        Call this when the dequeued message shows that the server has restarted. The older ones
        would suggest subscriptions that the server no longer has.
        """
        for key, queue in tuple(self._queues.items()):
            for message, arrival in tuple(queue.messages.items()):
                if message.source == source and arrival < self._last_taken:
                    self._drop_oldest(key)


class DataPortQueues(FairQueues[Received]):
    """The fair queues of messages received on the data port: two for each source.

    The messages of resets (syncs) and of key exchanges have their own, so that they do not wait
    behind early packets. A queue may take the whole capacity, because its source may be the NAT or
    the relay of many peers.
    """

    _max_wait_s = MAX_WAIT_S
    _overhead_bytes = MESSAGE_OVERHEAD_BYTES

    def __init__(self, counters: Counter[str], secret: bytes) -> None:
        """Create empty queues for the data port's messages.

        ``secret`` has up to 32 bytes, and keeps senders from choosing whose queue they share.
        """
        super().__init__(counters)
        self._secret = secret

    def _classify(self, message: Received) -> Hashable:
        digest = blake2s(source_of(message.source.address), key=self._secret).digest()
        return digest[0] % SOURCE_BUCKETS, message.data.startswith(_SETUP_TYPES)
