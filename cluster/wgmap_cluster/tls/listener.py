"""Accepts TLS links (``wgmap.net.tls_link``), and passes their messages to the control port.

A client cannot choose another destination. Its messages come from loopback, which gives it no
right: only WireGuard's own types pass, so it gets no answer to a NAT probe, and no cookie with
which it could register an endpoint. Decrypted packets meet the control interface's firewall.
"""

import asyncio
import logging
import secrets
import socket
from contextlib import closing
from functools import partial
from ssl import SSLContext
from typing import NoReturn

from aiohttp import web, web_ws

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.net import tls_link
from wgmap_cluster.listeners.acceptor import start_tls
from wgmap_cluster.stream import link_owners
from wgmap_cluster.stream.link_owners import SOURCE_NETWORK
from wgmap_cluster.tls.connections import Connection, Connections

# Of one tenant, or else of one source. Beyond that, TCP slows down.
MESSAGE_RATE = Rate(per_s=5000.0, burst=5000)
# The reserve of a block of ports, enough for the map service.
BLOCK_MESSAGE_RATE = Rate(per_s=20.0, burst=250)
HANDSHAKE_COST = 50  # in messages, because WireGuard computes several Diffie-Hellman functions
# TLS and WebSocket each read this far ahead of a link that waits. Their defaults add up to 768 KB.
READ_AHEAD_BYTES = 4096
_LOG = Logger("tls")
# aiohttp would log each malformed request, which anybody can send.
_HTTP_LOG = logging.Logger("wgmap.tls.http", logging.CRITICAL)  # noqa: LOG001  # not configurable


class Listener:
    """Serves the TLS links of one map server."""

    def __init__(self, tls: SSLContext, control_port: int, owners: socket.socket) -> None:
        """Prepare to forward TLS clients' WireGuard messages to the local UDP ``control_port``.

        ``owners`` is the socket on which the replica names each connection's tenant.
        """
        # aiohttp has no parameter for the size of a WebSocket's queue.
        web_ws.DEFAULT_CHUNK_SIZE = READ_AHEAD_BYTES  # type: ignore[attr-defined]
        self._tls = tls
        self._owners = owners
        self._control_port = control_port
        self._connections = Connections()
        self._message_limit = RateLimiter(MESSAGE_RATE)
        self._reserves = RateLimiter(BLOCK_MESSAGE_RATE)

    async def serve(self, listening: socket.socket) -> NoReturn:
        """Accept connections on a listening TCP socket until cancelled."""
        listening.setblocking(False)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._learn_owners())
            await self._connections.run(listening, lambda new: tasks.create_task(self._start(new)))

    async def _learn_owners(self) -> NoReturn:
        loop = asyncio.get_running_loop()
        while True:
            datagram = await loop.sock_recv(self._owners, link_owners.MAX_DATAGRAM_BYTES)
            self._connections.on_owners(link_owners.decode(datagram))

    async def _start(self, connection: Connection) -> None:
        handler = partial(self._serve_request, connection)
        http = web.Server(handler, logger=_HTTP_LOG, access_log=None, auto_decompress=False)
        await start_tls(connection, http(), self._tls)

    async def _serve_request(
        self, connection: Connection, request: web.BaseRequest
    ) -> web.StreamResponse:
        websocket = web.WebSocketResponse(
            max_msg_size=2 * tls_link.MAX_MESSAGE_BYTES,
            compress=False,
            writer_limit=tls_link.MAX_MESSAGE_BYTES,
        )
        if request.path != tls_link.PATH or not websocket.can_prepare(request):
            refusal = web.Response(status=web.HTTPNotFound.status_code)
            refusal.force_close()
            return refusal
        await websocket.prepare(request)
        if request.transport is not None:
            request.transport.set_write_buffer_limits(tls_link.MAX_UNSENT_BYTES)
            request.transport.set_read_buffer_limits(READ_AHEAD_BYTES)  # type: ignore[attr-defined]
        # The last address is the broadcast address.
        address = SOURCE_NETWORK[secrets.randbelow(SOURCE_NETWORK.num_addresses - 1)]
        try:
            with closing(tls_link.open_wireguard_socket(address, self._control_port)) as udp:
                connection.endpoint = Endpoint(address, udp.getsockname()[1])
                await tls_link.carry(
                    websocket,
                    udp,
                    before_delivery=partial(self._on_client_message, connection),
                    before_sending=partial(self._on_wireguard_message, connection),
                )
        except OSError as error:
            _LOG.warning("a link cannot be served", reason=error.strerror or error)
        finally:
            connection.abort()  # A graceful close would wait for the client.
        return websocket

    async def _on_client_message(self, connection: Connection, message: bytes) -> None:
        self._connections.on_client_message(connection, len(message))
        cost = 1 if message.startswith(tls_link.DATA) else HANDSHAKE_COST
        is_default = connection.tenant == DEFAULT_TENANT
        if is_default and self._reserves.allows(connection.block, now(), cost):
            return
        payer = connection.source if is_default else connection.tenant
        self._message_limit.charge(payer, now(), cost)
        if debt_s := self._message_limit.debt_s(payer, now()):
            await asyncio.sleep(debt_s)  # The unread messages make TCP slow the client down.

    async def _on_wireguard_message(self, connection: Connection, message: bytes) -> None:
        # A client without a key can get a cookie reply, or an initiation for the port's former
        # user.
        if message.startswith((tls_link.RESPONSE, tls_link.DATA)):
            self._connections.on_wireguard_answer(now(), connection)
