"""Accepts the API's TCP connections, and limits them for each token and for anonymous clients.

A connection counts from ``accept``, before TLS, until its socket is closed and its last request is
finished. It is anonymous until a valid token is shown on it, and then belongs to that token.
Anonymous connections displace only each other, and each token has a share of its own: neither
anonymous clients nor other tokens can use up a token's connections, except that the tokens of one
tenant also have a share together.
"""

import asyncio
import gc
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from ssl import SSLContext
from typing import NoReturn

from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.metering import Meter
from wgmap_cluster.rate_limit import source_of
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Token

MAX_ANONYMOUS = 256  # each takes a TLS buffer of 256 KB
MAX_PER_TOKEN = 16  # a browser opens six
MAX_PER_TENANT = 32
# The HTTP parser reads ahead of the handlers, and would keep 32 requests with 1 MB of headers each.
# So only an operator of the cluster may send more than this on one connection.
MAX_RECEIVED_BYTES = 2 << 20
USED_UP_BYTES = 1 << 20  # After these, an answer tells a tenant's client to connect again.
AUTH_TIMEOUT_S = 10.0  # from accept until a valid token must have been shown
SWEEP_S = 1.0  # between two checks of deadlines and tokens
ACCEPT_RETRY_S = 1.0
COLLECT_EVERY = 512  # connections between two collections; each takes 0.3 s at 100,000 peers
_LOG = Log("admin.connections")


@dataclass
class Connection:
    """An accepted socket. ``holder`` is its token, or None while it is anonymous."""

    client: socket.socket
    source: bytes
    accepted_at: float
    holder: Token | None = None
    is_serving: bool = False
    received_bytes: int = 0

    def is_finished(self) -> bool:
        """Return whether the socket is closed and idle. A request may outlive its client."""
        return self.client.fileno() < 0 and not self.is_serving

    def shut_down(self) -> None:
        """End the connection in any phase of TLS: asyncio sees the end and closes the socket."""
        with suppress(OSError):
            self.client.shutdown(socket.SHUT_RDWR)


class _MeteredProtocol(asyncio.Protocol):
    """Stands between TLS and HTTP, limits what a client sends, and charges a tenant for parsing."""

    def __init__(self, http: asyncio.Protocol, connection: Connection, meter: Meter) -> None:
        self._http = http
        self._connection = connection
        self._meter = meter

    def data_received(self, data: bytes) -> None:
        connection = self._connection
        tenant = connection.holder.instance if connection.holder else None
        if connection.holder is None or tenant is not None:
            connection.received_bytes += len(data)
        if connection.received_bytes > MAX_RECEIVED_BYTES:
            connection.shut_down()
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


class Connections:
    """Accepts TLS connections, and closes those that exceed a limit or lack a valid token."""

    def __init__(self, machine: Machine, meter: Meter) -> None:
        self._meter = meter
        self._machine = machine
        self._open: dict[asyncio.BaseProtocol, Connection] = {}  # the oldest first
        self._accepted = 0

    async def serve(
        self, listener: socket.socket, factory: Callable[[], asyncio.Protocol], tls: SSLContext
    ) -> NoReturn:
        """Accept connections until cancelled; ``factory`` makes the HTTP protocol of each."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._sweep())
            while True:
                try:
                    client, address = await loop.sock_accept(listener)
                except OSError as error:
                    _LOG.warning("a client cannot be accepted", reason=error.strerror or error)
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                protocol = factory()
                self._open[protocol] = Connection(client, source_of(ip_address(address[0])), now())
                metered = _MeteredProtocol(protocol, self._open[protocol], self._meter)
                self._limit_anonymous()
                self._limit_garbage()
                tasks.create_task(_start_tls(client, metered, tls))
                # sock_accept does not yield while clients wait, so a flood would stop the loop.
                await asyncio.sleep(0)

    def claim(self, protocol: asyncio.BaseProtocol, holder: Token) -> bool:
        """Count a connection against a token; False if its share is used up, or it is closed."""
        connection = self._open.get(protocol)
        if connection is None or connection.is_finished():
            return False
        if connection.holder == holder:
            return True
        self._forget_finished()
        holders = (other.holder for other in self._open.values() if other is not connection)
        names = [other.name for other in holders if other and other.instance == holder.instance]
        if names.count(holder.name) >= MAX_PER_TOKEN:
            return False
        if holder.instance is not None and len(names) >= MAX_PER_TENANT:
            return False
        connection.holder = holder
        return True

    def is_used_up(self, protocol: asyncio.BaseProtocol) -> bool:
        """Return whether a connection that was just claimed should end after this request."""
        return self._open[protocol].received_bytes > USED_UP_BYTES

    @contextmanager
    def serving(self, protocol: asyncio.BaseProtocol) -> Iterator[None]:
        """Keep a connection that was just claimed in its token's share while a request runs."""
        connection = self._open[protocol]
        connection.is_serving = True
        try:
            yield
        finally:
            connection.is_serving = False

    def _limit_anonymous(self) -> None:
        """If there are too many, close the oldest anonymous connection of the busiest source."""
        self._forget_finished()
        anonymous = {key: entry for key, entry in self._open.items() if entry.holder is None}
        if len(anonymous) <= MAX_ANONYMOUS:
            return
        counts = Counter(connection.source for connection in anonymous.values())
        # Of equal candidates max returns the first, which is the oldest.
        self._close(max(anonymous, key=lambda protocol: counts[anonymous[protocol].source]))

    def _limit_garbage(self) -> None:
        """Free the TLS buffers that errors of closed connections hold in reference cycles.

        ``wgmap.daemon.collector`` freezes objects that are alive when it runs, and collects them
        only once an hour. Without this collection, anonymous clients could fill gigabytes by then.
        """
        self._accepted += 1
        if self._accepted % COLLECT_EVERY == 0:
            gc.unfreeze()
            gc.collect()

    async def _sweep(self) -> NoReturn:
        """Close connections that showed no token in time, or whose token has ended."""
        while True:
            await asyncio.sleep(SWEEP_S)
            self._forget_finished()
            for protocol, connection in list(self._open.items()):
                if connection.holder is None:
                    may_stay = now() - connection.accepted_at < AUTH_TIMEOUT_S
                else:
                    may_stay = tokens.is_valid(self._machine.state.tokens, connection.holder)
                if not may_stay:
                    self._close(protocol)

    def _close(self, protocol: asyncio.BaseProtocol) -> None:
        self._open.pop(protocol).shut_down()

    def _forget_finished(self) -> None:
        self._open = {key: entry for key, entry in self._open.items() if not entry.is_finished()}


async def _start_tls(client: socket.socket, protocol: asyncio.Protocol, tls: SSLContext) -> None:
    try:
        await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, client, ssl=tls)
    except OSError as error:  # TLS errors too
        _LOG.debug("TLS handshake failed", reason=error)
