"""Accepts the clients of a TLS port, and limits those that have not authenticated yet.

The admin API and the listener for TLS links each extend ``Acceptor`` with their limits for
authenticated clients. A client is *anonymous* from ``accept``, before TLS, until it authenticates.
Anonymous clients have a timeout, and evict only each other: the source with the most connections
loses its oldest.

The listener runs this module in its sandbox (``tls.sandbox``), which must allow each system call.
"""

import asyncio
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from contextlib import suppress
from ssl import SSLContext
from typing import Any, Generic, NoReturn, Self, TypeVar

from wgmap import clock
from wgmap.addresses import Endpoint
from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Logger
from wgmap.limits.fair_queue import FairQueue
from wgmap.limits.sources import source_of

AUTH_TIMEOUT_S = 10.0  # from accept until a client must have authenticated
SWEEP_S = 1.0  # between two calls of ``Acceptor.expire``
_LOG = Logger("accepting")


class ClientSocket(socket.socket):
    """An accepted socket. A subclass meters ``recv_into``, through which asyncio's TLS reads."""

    def __init__(self, accepted: socket.socket, remote: Endpoint, now: float) -> None:
        """Take over the descriptor of ``accepted``."""
        super().__init__(fileno=accepted.detach())
        self.source = source_of(remote.address)
        self.accepted_at = now
        self.has_ended = False  # by ``abort`` or ``close``
        self.on_close: Callable[[Any], None] = lambda _: None  # gets this socket

    @property
    def entry(self) -> tuple[bytes, Self]:
        """This client's entry in the ``FairQueue`` that picks the connection to evict."""
        return self.source, self

    def abort(self) -> None:
        """End the connection in any phase of TLS. asyncio sees that, and closes the socket."""
        self.has_ended = True
        with suppress(OSError):
            self.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket, and release its place in the connection limit."""
        self.has_ended = True
        self.on_close(self)
        super().close()


Client = TypeVar("Client", bound=ClientSocket)


class Acceptor(ABC, Generic[Client]):
    """Limits and times out unauthenticated connections. Times are monotonic, in seconds.

    A subclass removes a client from ``_anonymous`` when it has authenticated.
    """

    def __init__(self, max_anonymous: int) -> None:
        self._max_anonymous = max_anonymous
        self._anonymous = FairQueue[tuple[bytes, Client]]()
        # By source: how many of its connections do not count when one must be evicted.
        self._exempt: dict[Hashable, int] = {}

    async def run(self, listening: socket.socket, start: Callable[[Client], object]) -> NoReturn:
        """Pass the clients of a non-blocking TCP socket to ``start``, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._sweep())
            while True:
                accepted, remote = await tcp_listener.accept(listening)
                if client := self.accept(clock.now(), accepted, remote):
                    start(client)

    def accept(self, now: float, accepted: socket.socket, remote: Endpoint) -> Client | None:
        """Return a new socket as an anonymous client, or close it and return None."""
        client = self._make_client(now, accepted, remote)
        if client is None:
            accepted.close()
            return None
        client.on_close = self._forget
        self._anonymous.add(client.entry)
        if len(self._anonymous) > self._max_anonymous:
            _, displaced = self._anonymous.first_of_largest(self._exempt)
            self._end(displaced)
        if client.has_ended:
            client.close()
            return None
        return client

    def expire(self, now: float) -> None:
        """End the connections of the clients that have not authenticated in time."""
        for _, client in tuple(self._anonymous):
            if now >= client.accepted_at + AUTH_TIMEOUT_S:
                self._end(client)

    @abstractmethod
    def _make_client(self, now: float, accepted: socket.socket, remote: Endpoint) -> Client | None:
        """Return the port's metered socket for a new client, or None to refuse the client."""

    async def _sweep(self) -> NoReturn:
        while True:
            await asyncio.sleep(SWEEP_S)
            self.expire(clock.now())

    def _end(self, client: Client) -> None:
        self._forget(client)
        client.abort()

    def _forget(self, client: Client) -> None:
        self._anonymous.discard(client.entry)


async def start_tls(client: ClientSocket, protocol: asyncio.Protocol, tls: SSLContext) -> None:
    """Hand a client to asyncio, which closes the socket if the TLS handshake fails."""
    try:
        await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, client, ssl=tls)
    except OSError as error:  # TLS errors too
        _LOG.debug("TLS handshake failed", reason=error)
