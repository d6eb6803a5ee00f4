"""The limits on the listener's connections, and on the work that each can cause.

A connection is *anonymous* until WireGuard answers through it, which shows that the client has the
key of a peer or an invitation. Then it is *admitted*. Each kind has a pool of its own, so anonymous
clients displace only each other. ``rate_limit.source_of`` defines a *source*.

A tenant may have many sources, and one key can get any number of connections admitted. So an
admitted connection is *unclaimed*, and the first to be displaced, until the replica has named its
tenant (``stream.link_owners``), and again when its tunnel has moved to another connection. A tenant
keeps at most a quarter of the places.

Customers behind a carrier's NAT are one source, but have blocks of ports of their own (RFC 7422).
So each *block* has a small reserve beyond its source's rates. TCP proves the port.
"""

import errno
import socket
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from typing import Any

from wgmap.addresses import Endpoint
from wgmap.net.tls_link import MAX_UNSENT_BYTES
from wgmap.token_bucket import RateLimiter
from wgmap_cluster.rate_limit import TENANT_SHARE
from wgmap_cluster.stream.link_owners import Owner

MAX_ANONYMOUS = 1024
MAX_ADMITTED = 4096
MAX_UNCLAIMED = MAX_ADMITTED // TENANT_SHARE  # One key can have all of these, with their buffers.
ADMISSION_TIMEOUT_S = 10.0  # from accept until WireGuard must have answered
SILENCE_TIMEOUT_S = 300.0  # between two messages of WireGuard; a session is renewed within 180 s
CONNECTION_RATE = (10.0, 200)  # of one source: per second, and burst
PORTS_PER_BLOCK = 256
# With this reserve, one source still cannot fill the anonymous pool within ADMISSION_TIMEOUT_S.
BLOCK_CONNECTION_RATE = (0.1, 1)
# Bytes that a connection may send beyond its WireGuard messages. TLS, HTTP and a WireGuard
# handshake take about 3,000. Once it is admitted, the allowance must also cover all read buffers.
ANONYMOUS_CREDIT_BYTES = 16 << 10
ADMITTED_CREDIT_BYTES = 1 << 20
FRAMING_BYTES = 128  # are allowed for each message: headers of TLS and WebSocket, and pings


class Connection(socket.socket):
    """An accepted socket, which fails when its client has sent more than its credit.

    The bytes are counted beneath TLS. Empty records, headers and frames cost work too, and the
    libraries would handle any number of them without telling.
    """

    def __init__(
        self,
        accepted: socket.socket,
        source: bytes,
        block: Hashable,
        on_close: Callable[["Connection"], None],
    ) -> None:
        """Take over the descriptor of ``accepted``."""
        super().__init__(fileno=accepted.detach())
        self.source = source
        self.block = block
        self.endpoint: Endpoint | None = None  # from which WireGuard gets its messages
        self.tenant = 0  # until it is claimed
        self.tunnel = 0
        self.credit_bytes = ANONYMOUS_CREDIT_BYTES
        self.expires_at = 0.0
        self._on_close = on_close
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        """Read like any socket. Raises ConnectionAbortedError once the credit is used up."""
        if self.credit_bytes <= 0:
            raise ConnectionAbortedError(errno.ECONNABORTED, "the client has used up its credit")
        size = super().recv_into(*arguments, **options)
        self.credit_bytes -= size
        return size

    def abort(self) -> None:
        """End the connection in any phase of TLS. asyncio sees that, and closes the socket."""
        self.credit_bytes = 0
        with suppress(OSError):
            self.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket, and give up its place."""
        self._on_close(self)
        super().close()


class Pool:
    """Connections by source, in the order of their arrival."""

    def __init__(self) -> None:
        self._by_source: dict[bytes, dict[Connection, None]] = {}
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def __contains__(self, connection: Connection) -> bool:
        return connection in self._by_source.get(connection.source, ())

    def add(self, connection: Connection) -> None:
        """Add a connection that is not in the pool."""
        self._by_source.setdefault(connection.source, {})[connection] = None
        self._size += 1

    def discard(self, connection: Connection) -> None:
        """Remove a connection, if it is in the pool."""
        if connection not in self:
            return
        self._size -= 1
        del self._by_source[connection.source][connection]
        if not self._by_source[connection.source]:
            del self._by_source[connection.source]

    def all(self) -> list[Connection]:
        """Return all connections."""
        return [connection for group in self._by_source.values() for connection in group]

    def count(self, source: bytes) -> int:
        """Return the number of a source's connections."""
        return len(self._by_source.get(source, ()))

    def oldest_of_busiest_source(self) -> Connection:
        """Return the connection to displace. Of equal sources, the earliest one loses."""
        busiest = max(self._by_source.values(), key=len)
        return next(iter(busiest))


class Connections:
    """Decides which connections may stay. Times are in seconds of a monotonic clock."""

    def __init__(
        self, max_anonymous: int = MAX_ANONYMOUS, max_admitted: int = MAX_ADMITTED
    ) -> None:
        self._max_anonymous = max_anonymous
        self._max_admitted = max_admitted
        self._anonymous = Pool()
        self._admitted = Pool()
        self._unclaimed = Pool()  # a part of the admitted ones
        self._arrivals = RateLimiter(*CONNECTION_RATE)
        self._reserves = RateLimiter(*BLOCK_CONNECTION_RATE)

    def accept(
        self, now: float, accepted: socket.socket, source: bytes, port: int
    ) -> Connection | None:
        """Return a new socket as a connection, or close it if its source connects too often."""
        block = source, port // PORTS_PER_BLOCK
        if not (self._arrivals.allows(source, now) or self._reserves.allows(block, now)):
            accepted.close()
            return None
        connection = Connection(accepted, source, block, self._forget)
        connection.expires_at = now + ADMISSION_TIMEOUT_S
        if len(self._anonymous) >= self._max_anonymous:
            self._end(self._anonymous.oldest_of_busiest_source())
        self._anonymous.add(connection)
        return connection

    def on_wireguard_answer(self, now: float, connection: Connection) -> None:
        """Admit or prolong a connection, because WireGuard has sent a peer's message through it."""
        if connection in self._anonymous:
            self._admit(connection)
        connection.expires_at = now + SILENCE_TIMEOUT_S

    def on_client_message(self, connection: Connection, size: int) -> None:
        """Give an admitted connection its credit back for a message of ``size`` bytes."""
        if connection in self._admitted:
            credit_bytes = connection.credit_bytes + size + FRAMING_BYTES
            connection.credit_bytes = min(credit_bytes, ADMITTED_CREDIT_BYTES)

    def on_owners(self, owners: Mapping[Endpoint, Owner]) -> None:
        """Let each tunnel claim its present connection, and end those beyond a tenant's share."""
        endpoints = {owner.tunnel: endpoint for endpoint, owner in owners.items()}
        held = Counter[int]()
        for connection in self._admitted.all():
            if connection in self._unclaimed:
                continue
            if endpoints.get(connection.tunnel, connection.endpoint) == connection.endpoint:
                held[connection.tenant] += 1
            else:
                self._unclaimed.add(connection)
        for connection in self._unclaimed.all():
            if connection.endpoint is None or connection.endpoint not in owners:
                continue
            self._unclaimed.discard(connection)
            tenant, tunnel = owners[connection.endpoint]
            connection.tenant = tenant
            connection.tunnel = tunnel
            held[tenant] += 1
            if tenant and TENANT_SHARE * held[tenant] > self._max_admitted:
                self._end(connection)

    def expire(self, now: float) -> None:
        """End the connections through which WireGuard has not answered in time."""
        for connection in (*self._anonymous.all(), *self._admitted.all()):
            if now >= connection.expires_at:
                self._end(connection)

    def _admit(self, connection: Connection) -> None:
        """Admit a connection. In a full pool it displaces an unclaimed one.

        If there is none, it takes a place only from a much busier source.
        """
        if len(self._admitted) >= self._max_admitted and self._unclaimed:
            self._end(self._unclaimed.oldest_of_busiest_source())
        elif len(self._admitted) >= self._max_admitted:
            displaced = self._admitted.oldest_of_busiest_source()
            # With a difference of one, two sources would displace each other without end.
            if self._admitted.count(displaced.source) < self._admitted.count(connection.source) + 2:
                self._end(connection)
                return
            self._end(displaced)
        self._anonymous.discard(connection)
        self._admitted.add(connection)
        self._unclaimed.add(connection)
        connection.credit_bytes = ADMITTED_CREDIT_BYTES
        while len(self._unclaimed) > MAX_UNCLAIMED:
            self._end(self._unclaimed.oldest_of_busiest_source())

    def _end(self, connection: Connection) -> None:
        self._forget(connection)
        connection.abort()

    def _forget(self, connection: Connection) -> None:
        self._anonymous.discard(connection)
        self._admitted.discard(connection)
        self._unclaimed.discard(connection)
