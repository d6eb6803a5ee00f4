"""Accepts the API's TCP connections, and limits them for each token and for clients without one.

A connection counts from ``accept``, before TLS, until its socket is closed and its last request is
finished. It is anonymous (unauthenticated) until a request on it has a valid token, and then
belongs to that token. Anonymous connections displace only each other (``acceptor``), and each token
has its own connection quota: neither anonymous clients nor other tokens can use up a token's
connections, except that the tokens of one tenant also have a joint quota.

A TLS handshake costs CPU time before any token is known. So handshakes are rate-limited by a fair
queue, not refused: source addresses of the cluster's operators go first, and then the source with
the fewest recent handshakes. After the handshake, a TLS record can cost CPU time and carry no HTTP
data, so ``Connection`` counts the records beneath TLS.
"""

import asyncio
import errno
import gc
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn

from aiohttp import web

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.http.routing import MAX_TENANT_BODY_BYTES
from wgmap_cluster.admin.metering import CpuMeter
from wgmap_cluster.listeners.acceptor import Acceptor, ClientSocket, start_tls
from wgmap_cluster.listeners.certificates import TlsCertificate
from wgmap_cluster.runtime.rate_limit import CpuBudget, cpu_rate
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role
from wgmap_cluster.stream.notes import ClusterTime

MAX_ANONYMOUS = 256  # each takes a TLS buffer of 256 KB
MAX_PER_TOKEN = 16  # a browser opens six
MAX_PER_TENANT = 32
# The next five limits bind everybody but the cluster's operators. The HTTP parser reads ahead of
# the handlers, and would keep 32 requests with 2 MB of headers each, in five times as much memory.
MAX_AHEAD_BYTES = 32 << 10  # beyond the requests that were begun; an ID token has up to 16 KB
MAX_RECEIVED_BYTES = 2 << 20
USED_UP_BYTES = 1 << 20  # After these, an answer tells the client to connect again.
MAX_RECORDS = 256  # of TLS, before a connection's first admitted request and after each
MAX_READ_BYTES = 4096  # from one connection in one event-loop iteration
RECORD_S = 0.000012  # of CPU time for the costliest record, a KeyUpdate
HANDSHAKES = Rate(per_s=100.0, burst=600)  # of all sources
SOURCE_HANDSHAKES = Rate(per_s=50.0, burst=300)  # of each source
HANDSHAKE_S = 0.002  # of CPU time, charged to a tenant when its token is authenticated
MAX_OPERATOR_SOURCES = 256  # The least recently used source is evicted.
COLLECT_EVERY = 512  # connections between two garbage collections
FULL_COLLECTIONS = cpu_rate(share=0.03, burst_s=0.0)  # Each takes 0.3 s at 100,000 peers.
_RECORD_HEADER = struct.Struct("!B2xH")  # type and length (RFC 8446, section 5.1)
_RECORD_TYPES = range(20, 24)  # OpenSSL also takes a hello of SSL 2, which has another header.


class Connection(ClientSocket):
    """An accepted socket that counts TLS records, and aborts after more than MAX_RECORDS."""

    def __init__(self, accepted: socket.socket, remote: Endpoint, now: float) -> None:
        super().__init__(accepted, remote, now)
        self.principal: tokens.Principal | None = None  # its token; None while it is anonymous
        self.is_waiting = True  # queued for its handshake; asyncio does not own the socket yet
        self.is_serving = False
        self.received_bytes = 0
        self.allowed_bytes = MAX_AHEAD_BYTES
        self.is_limited = True
        self.records = 0  # since the last admitted request
        self._partial_header = b""
        self._body_bytes_left = 0

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """Read for asyncio's TLS layer, and count the records. Raises ConnectionAbortedError."""
        size = super().recv_into(buffer, MAX_READ_BYTES if self.is_limited else nbytes, flags)
        self._count_records(self._partial_header + buffer[:size])
        return size

    def _count_records(self, data: bytes) -> None:
        offset = self._body_bytes_left
        while offset + _RECORD_HEADER.size <= len(data):
            kind, length = _RECORD_HEADER.unpack_from(data, offset)
            offset += _RECORD_HEADER.size + length
            self.records += 1
            if kind not in _RECORD_TYPES or (self.is_limited and self.records > MAX_RECORDS):
                raise ConnectionAbortedError(errno.ECONNABORTED, "too many records, or no TLS")
        self._partial_header = data[offset:]
        self._body_bytes_left = max(0, offset - len(data))

    def is_finished(self) -> bool:
        """Return whether the connection has ended and is idle. A request may outlive its client."""
        return self.has_ended and not self.is_serving

    def abort(self) -> None:
        """End the connection, and close its socket here if it still awaits its TLS handshake."""
        super().abort()
        if self.is_waiting:
            self.is_waiting = False
            self.close()


class _MeteredProtocol(asyncio.Protocol):
    """A layer between TLS and HTTP that limits received bytes, and charges tenants for parsing."""

    def __init__(self, http: asyncio.Protocol, connection: Connection, meter: CpuMeter) -> None:
        self._http = http
        self._connection = connection
        self._meter = meter

    def data_received(self, data: bytes) -> None:
        connection = self._connection
        tenant = connection.principal.tenant if connection.principal else None
        if connection.is_limited:
            connection.received_bytes += len(data)
        if connection.received_bytes > min(connection.allowed_bytes, MAX_RECEIVED_BYTES):
            connection.abort()
            return
        with nullcontext() if tenant is None else self._meter.measure(tenant):
            self._http.data_received(data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._http.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._http.connection_lost(exc)

    def eof_received(self) -> bool | None:
        return self._http.eof_received()

    def pause_writing(self) -> None:
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._http.resume_writing()


class Connections(Acceptor[Connection]):
    """Accepts TLS connections, and closes those that exceed a limit or lack a valid token."""

    def __init__(self, machine: Machine, meter: CpuMeter, time: ClusterTime) -> None:
        super().__init__(MAX_ANONYMOUS)
        self._time = time
        self._meter = meter
        self._machine = machine
        self._open: dict[asyncio.BaseProtocol, Connection] = {}  # the oldest first
        self._accepted = 0
        self._has_waiting = asyncio.Event()
        self._handshakes = RateLimiter(HANDSHAKES)
        self._source_handshakes = RateLimiter(SOURCE_HANDSHAKES)
        self._full_collections = CpuBudget(FULL_COLLECTIONS)

    async def serve(
        self, listener: socket.socket, factory: Callable[[], asyncio.Protocol], tls: TlsCertificate
    ) -> NoReturn:
        """Accept connections until cancelled; ``factory`` makes the HTTP protocol of each."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(tls.run())
            tasks.create_task(self._start_handshakes(tasks, tls))
            await self.run(listener, lambda connection: self._queue(factory(), connection))

    def _make_client(self, now: float, accepted: socket.socket, remote: Endpoint) -> Connection:
        return Connection(accepted, remote, now)

    def _queue(self, protocol: asyncio.Protocol, connection: Connection) -> None:
        """Queue a new connection for its TLS handshake."""
        self._open[protocol] = connection
        self._forget_finished()
        self._limit_garbage()
        self._has_waiting.set()

    async def _start_handshakes(self, tasks: asyncio.TaskGroup, tls: TlsCertificate) -> NoReturn:
        """Start the handshakes of waiting connections, at most one per event-loop iteration."""
        while True:
            await self._has_waiting.wait()
            waiting = [protocol for protocol, entry in self._open.items() if entry.is_waiting]
            if not waiting:
                self._has_waiting.clear()
            elif protocol := self._admit_next_handshake(waiting):
                assert isinstance(protocol, asyncio.Protocol), "the factory has made it"
                connection = self._open[protocol]
                connection.is_waiting = False
                metered = _MeteredProtocol(protocol, connection, self._meter)
                tasks.create_task(start_tls(connection, metered, tls.context))
                await asyncio.sleep(0)
            else:
                await asyncio.sleep(self._handshakes.interval_s)

    def _admit_next_handshake(
        self, waiting: list[asyncio.BaseProtocol]
    ) -> asyncio.BaseProtocol | None:
        """Pick the next connection for a handshake and charge its source; None if rate-limited."""
        time_s = now()
        limit = self._source_handshakes
        burst = SOURCE_HANDSHAKES.burst

        def rank(protocol: asyncio.BaseProtocol) -> tuple[bool, float]:
            source = self._open[protocol].source
            is_operator = source in self._exempt
            return not is_operator, limit.wait_s(source, time_s, burst)

        ready = [each for each in waiting if not limit.wait_s(self._open[each].source, time_s, 1)]
        if not (ready and self._handshakes.allows(None, time_s)):
            return None
        if len(waiting) > MAX_ANONYMOUS // 2:
            ready.reverse()  # In a flood, the oldest would be displaced before it shows a token.
        protocol = min(ready, key=rank)
        limit.charge(self._open[protocol].source, time_s, 1)
        return protocol

    def begin(self, request: web.Request) -> None:
        """Raise a connection's limit of received bytes by the size of the request that begins.

        This precedes authentication, because even a refused client sends its body first.
        """
        if connection := self._open.get(request.protocol):
            connection.allowed_bytes += _request_bytes(request)

    def claim(self, protocol: asyncio.BaseProtocol, principal: tokens.Principal) -> bool:
        """Count a connection against a token; False if over quota or already closed."""
        connection = self._open.get(protocol)
        if connection is None or connection.is_finished():
            return False
        if connection.principal == principal:
            return True
        self._forget_finished()
        principals = (other.principal for other in self._open.values() if other is not connection)
        party = _party(principal)
        names = [other.operator for other in principals if other and _party(other) == party]
        if names.count(principal.operator) >= MAX_PER_TOKEN:
            return False
        if principal.tenant is not None and len(names) >= MAX_PER_TENANT:
            return False
        connection.principal = principal
        self._anonymous.discard(connection.entry)
        connection.is_limited = principal.tenant is not None or principal.role is Role.GATEWAY
        if principal.tenant is None:
            self._remember_operator(connection.source)
        else:
            self._meter.charge(principal.tenant, HANDSHAKE_S)
        return True

    def _remember_operator(self, source: bytes) -> None:
        """Exempt an operator's source address, so that no flood displaces its connections."""
        self._exempt.pop(source, None)
        self._exempt[source] = MAX_PER_TOKEN
        if len(self._exempt) > MAX_OPERATOR_SOURCES:
            del self._exempt[next(iter(self._exempt))]

    def is_last(self, request: web.Request) -> bool:
        """Return whether a tenant's or gateway's connection should close after this request.

        It closes once it has received many bytes, or after a body of unknown length, whose unused
        byte allowance could otherwise be spent on headers.
        """
        connection = self._open[request.protocol]
        is_used_up = connection.received_bytes > USED_UP_BYTES or _is_chunked(request)
        return connection.is_limited and is_used_up

    @contextmanager
    def serving(self, request: web.Request) -> Iterator[None]:
        """Keep a connection counted in its token's quota while a request on it is being handled."""
        connection = self._open[request.protocol]
        if _is_chunked(request):
            connection.allowed_bytes += MAX_TENANT_BODY_BYTES
        if connection.principal and connection.principal.tenant is not None:
            self._meter.charge(connection.principal.tenant, RECORD_S * connection.records)
        connection.records = 0
        connection.is_serving = True
        try:
            yield
        finally:
            connection.is_serving = False

    def _limit_garbage(self) -> None:
        """Free the TLS buffers that errors of closed connections hold in reference cycles.

        ``wgmap.daemon.collector`` freezes objects that are alive when it runs, and collects them
        only once an hour. Without this collection, anonymous clients could fill gigabytes by then.
        A full collection, which includes the frozen objects, is slow and so has a CPU budget.
        """
        self._accepted += 1
        if self._accepted % COLLECT_EVERY:
            return
        if self._full_collections.debt_s(None, now()):
            gc.collect()
            return
        with self._full_collections.measure(None, now()):
            gc.unfreeze()
            gc.collect()
            gc.freeze()

    def expire(self, now: float) -> None:
        """End the connections that showed no token in time, or whose token is no longer valid."""
        super().expire(now)
        unix_time = self._time.unix_time()
        for connection in self._open.values():
            principal = connection.principal
            if principal and not tokens.is_valid(self._machine.state, principal, unix_time):
                self._end(connection)
        self._forget_finished()

    def close_waiting(self) -> None:
        """Close the connections that are still queued for their TLS handshake."""
        for connection in self._open.values():
            if connection.is_waiting:
                connection.abort()

    def _forget_finished(self) -> None:
        self._open = {key: entry for key, entry in self._open.items() if not entry.is_finished()}


def _is_chunked(request: web.Request) -> bool:
    return request.body_exists and request.content_length is None


def _party(principal: tokens.Principal) -> tuple[int | None, bool]:
    """Return the key of a quota. Owners have their own, so that they cannot shut out the staff."""
    return principal.tenant, isinstance(principal, tokens.Person) and principal.is_owner


def _request_bytes(request: web.Request) -> int:
    """Return the size of a request with its declared body, which may not have arrived yet."""
    start = len(f"{request.method} {request.raw_path} HTTP/1.1\r\n\r\n")
    headers = sum(len(b"%s: %s\r\n" % header) for header in request.raw_headers)
    return start + headers + (request.content_length or 0)
