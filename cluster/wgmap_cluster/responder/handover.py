"""Passes datagrams from the first responder, which reads the sockets, to the other responders.

Each other responder has a socket pair with the first one. A message in it is a batch of datagrams,
so the first responder makes one system call for all that it has just read. The supervisor keeps the
pairs open, so their contents survive a restart of either end.

The first responder never waits for another. While that one restarts, hangs or reads too slowly, its
socket pair fills, and further datagrams wait in a ``HandoverQueue``. There each tenant has a quota,
and the tenants are served round robin. So a tenant that floods loses its own datagrams, and delays
its neighbours' by no more than the socket pair holds.
"""

import asyncio
import socket
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from wgmap.identifiers import TenantId
from wgmap.net.udp import MAX_DATAGRAM
from wgmap.protocol.parts import packet_count
from wgmap_cluster.responder.shares import Quota, Scale
from wgmap_cluster.stream.messages import Source

MAX_WAITING = 16_384  # packets for one responder, about as many as the UDP socket's buffer holds
TENANT_WAITING = 2048  # of a tenant with the default limits
BATCH_PACKETS = 32  # A batch ends with the datagram that reaches this size.
MAX_BATCH_BYTES = 2 * MAX_DATAGRAM  # The packets before that datagram take less than half of it.

Datagram: TypeAlias = tuple[bytes, Source, bool]  # its payload, its source, and whether it is DNS
_DECODER = msgspec.msgpack.Decoder(list[Datagram])


class HandoverQueue:
    """The datagrams that wait for one responder. Dropped ones are counted as ``shed.handover``."""

    def __init__(self, counters: Counter[str], scale: Scale) -> None:
        self._counters = counters
        self._quota = Quota(MAX_WAITING, TENANT_WAITING, scale)
        self._by_tenant = OrderedDict[TenantId, deque[Datagram]]()  # in round-robin order

    def __bool__(self) -> bool:
        return bool(self._by_tenant)

    def add(self, tenant: TenantId, datagram: Datagram) -> None:
        """Queue a datagram behind the others of its tenant, or drop it beyond the quota."""
        waiting = self._by_tenant.get(tenant)
        if waiting is None:
            waiting = self._by_tenant[tenant] = deque()
        elif self._quota.is_full(tenant):
            self._counters["shed.handover"] += 1
            return
        waiting.append(datagram)
        self._quota.count(tenant, packet_count(len(datagram[0])))

    def count_lost(self, batch: list[Datagram]) -> None:
        """Count the datagrams of a batch that could not be sent."""
        self._counters["shed.handover"] += len(batch)

    def take_batch(self) -> list[Datagram]:
        """Dequeue the datagrams for one message, one of each tenant in turn."""
        batch: list[Datagram] = []
        batch_packets = 0
        while self._by_tenant and batch_packets < BATCH_PACKETS:
            tenant, waiting = self._by_tenant.popitem(last=False)
            datagram = waiting.popleft()
            batch.append(datagram)
            packets = packet_count(len(datagram[0]))
            batch_packets += packets
            self._quota.count(tenant, -packets)
            if waiting:
                self._by_tenant[tenant] = waiting
            else:
                del self._quota.held[tenant]
        return batch


class HandoverSender:
    """The first responder's end of a socket pair, with the queue in front of it."""

    def __init__(self, sock: socket.socket, queue: HandoverQueue) -> None:
        """Take over a non-blocking socket. The caller adds to ``queue``, and calls ``flush``."""
        self.queue = queue
        self._socket = sock
        self._unsent: list[Datagram] = []  # the batch that did not fit into the socket pair

    def flush(self) -> None:
        """Send the queued datagrams. If the socket pair fills, the event loop sends the rest."""
        while self.queue and not self._unsent:
            batch = self.queue.take_batch()
            if not self._send(batch):
                self._unsent = batch
                asyncio.get_running_loop().add_writer(self._socket, self._on_writable)

    def stop(self) -> None:
        """Stop waiting for space in the socket pair."""
        asyncio.get_running_loop().remove_writer(self._socket)

    def _on_writable(self) -> None:
        if self._send(self._unsent):
            self._unsent = []
            self.stop()
            self.flush()

    def _send(self, batch: list[Datagram]) -> bool:
        """Send or drop a batch, or return False if the socket pair is full."""
        try:
            self._socket.send(msgspec.msgpack.encode(batch))
        except BlockingIOError:
            return False
        except OSError:  # The kernel lacks memory, so a retry would spin. Agents retransmit.
            self.queue.count_lost(batch)
        return True


class HandoverReceiver:
    """Another responder's end of a socket pair. It is used like a ``UdpEndpoint``."""

    def __init__(
        self,
        sock: socket.socket,
        handler: Callable[[list[Datagram]], None],
        batch_size: int,
    ) -> None:
        """Take over a non-blocking socket.

        ``handler`` gets the datagrams when the socket is empty, or ``batch_size`` of them are read.
        """
        self._socket = sock
        self._handler = handler
        self._batch_size = batch_size
        self._buffer = memoryview(bytearray(MAX_BATCH_BYTES))

    def start(self) -> None:
        """Start reading on the running event loop."""
        asyncio.get_running_loop().add_reader(self._socket, self._drain)

    def stop(self) -> None:
        """Stop reading. The socket pair keeps further batches."""
        asyncio.get_running_loop().remove_reader(self._socket)

    def _drain(self) -> None:
        datagrams: list[Datagram] = []
        while len(datagrams) < self._batch_size:
            try:
                size = self._socket.recv_into(self._buffer)
            except BlockingIOError:
                break
            datagrams += _DECODER.decode(self._buffer[:size])
        self._handler(datagrams)
