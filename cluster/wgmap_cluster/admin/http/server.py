"""The HTTP server of the admin API: a unix socket and, if configured, TLS over TCP.

It serves the routes of ``api.root`` and the files of the web UI.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler

from wgmap.clock import now
from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Logger
from wgmap.errors import ConfigError
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.net import unix
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http import ui_files
from wgmap_cluster.admin.http.auth import Guard, close_unless_admitted
from wgmap_cluster.admin.http.connections import Connections
from wgmap_cluster.admin.http.routing import CALLER, LOG_LIMIT, SERVER, TIME, make_handler, problems
from wgmap_cluster.admin.oidc.discovery import MAX_ID_TOKEN_BYTES
from wgmap_cluster.admin.oidc.provider import Provider
from wgmap_cluster.admin.ports import Port
from wgmap_cluster.admin.tokens import ROLE_HEADER, ROLES
from wgmap_cluster.config import AdminSection
from wgmap_cluster.listeners.certificates import TlsCertificate

SHUTDOWN_S = 3.0
KEEPALIVE_S = 15.0  # of a connection without requests
MAX_HEADER_BYTES = len("Authorization: Bearer \r\n") + MAX_ID_TOKEN_BYTES  # of one header
LOGGED_LINES = Rate(per_s=0.1, burst=100)
# Limits log lines, because any client can cause errors inside aiohttp.
_HTTP_ERRORS = RateLimiter(Rate(per_s=0.1, burst=10))
_LOG = Logger("admin")


def _is_server_fault(record: logging.LogRecord) -> bool:
    """Filter log records: return False for an error that a malformed HTTP request has caused.

    Anybody can send such requests, and their errors may quote a token.
    """
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, HttpProcessingError | web.RequestPayloadError)


_HTTP_LOG = logging.getLogger("wgmap.admin.http")
_HTTP_LOG.addFilter(_is_server_fault)
_HTTP_LOG.addFilter(lambda _: _HTTP_ERRORS.allows(None, now()))


class AdminServer:
    """Serves the admin API on its listeners, and runs the API's background tasks."""

    def __init__(self, api: AdminApi, path: Path, tcp: AdminSection | None = None) -> None:
        """Prepare to serve the API on the unix socket ``path``, and over TLS if ``tcp`` says so.

        The TCP port is bound here, so ``start`` needs no capability. Raises ConfigError.
        """
        self._api = api
        self._routes = api.routes()
        self._path = path
        self._tcp: tuple[TlsCertificate, Port] | None = None
        if tcp is not None and tcp.listen is not None and tcp.certificate is not None:
            self._tcp = TlsCertificate(tcp.certificate, tcp.tls), Port("admin.listen", tcp.listen)
        self._staff = Provider(tcp.oidc) if tcp and tcp.oidc else None
        self._owners = Provider(tcp.users) if tcp and tcp.users else None
        self._cleanup = AsyncExitStack()  # stops everything in the reverse order of starting

    async def start(self) -> None:
        """Start listening; raises ConfigError if the unix socket cannot be opened."""
        async with AsyncExitStack() as cleanup:
            listener = unix.listen(self._path)
            cleanup.callback(listener.close)
            runner = await self._start_runner(cleanup, None)
            # The path is unlinked before the socket closes, so before another process can bind it.
            cleanup.callback(self._path.unlink, missing_ok=True)
            await web.SockSite(runner, listener, backlog=tcp_listener.ACCEPT_BATCH).start()
            tcp_listener.set_backlog([listener])
            if self._tcp is not None:
                await self._open_tcp(cleanup, *self._tcp)
            for job in (
                self._api.events,
                self._api.history,
                self._api.status.health,
                self._api.fleet,
            ):
                cleanup.callback(asyncio.create_task(job.run()).cancel)
            cleanup.callback(self._api.events.close)
            self._cleanup = cleanup.pop_all()

    async def stop(self) -> None:
        """Stop, and wait up to SHUTDOWN_S for each listener's running requests. Idempotent."""
        await self._cleanup.aclose()

    async def _open_tcp(self, cleanup: AsyncExitStack, tls: TlsCertificate, port: Port) -> None:
        cleanup.callback(port.close)
        self._api.status.watch(port)
        connections = Connections(self._api.machine, self._api.meter, self._api.time)
        cleanup.callback(connections.close_waiting)
        for provider in filter(None, (self._staff, self._owners)):
            cleanup.callback(asyncio.create_task(provider.run()).cancel)
        guard = Guard(self._api, connections, self._staff, self._owners)
        runner = await self._start_runner(cleanup, guard)

        async def serve() -> None:
            listener = await port.listen()
            _LOG.info("admin API over TLS", listen=port.endpoint)
            assert runner.server is not None, "it is set up"
            await connections.serve(listener, runner.server, tls)

        cleanup.callback(asyncio.create_task(serve()).cancel)
        await asyncio.sleep(0)  # A port that is free listens before the server reports ready.

    async def _start_runner(self, cleanup: AsyncExitStack, guard: Guard | None) -> web.AppRunner:
        runner = web.AppRunner(
            make_app(self._routes, self._api, guard),
            access_log=None,
            max_field_size=MAX_HEADER_BYTES,
            logger=_HTTP_LOG,
            auto_decompress=False,  # A small compressed body could cause much work.
            shutdown_timeout=SHUTDOWN_S,
            keepalive_timeout=KEEPALIVE_S,
        )
        cleanup.push_async_callback(runner.cleanup)
        await runner.setup()
        return runner


def make_app(routes: Iterable[Route], api: AdminApi, guard: Guard | None = None) -> web.Application:
    """Create the application for one listener of a server. TCP needs a ``guard``."""
    authenticate = _socket_role if guard is None else guard.authenticate
    app = web.Application(middlewares=[problems, authenticate])
    app[SERVER] = api.name
    app[TIME] = api.time
    app[LOG_LIMIT] = RateLimiter(LOGGED_LINES)
    # Unlike add_get and add_routes, add_route adds no HEAD: only the listed routes are served.
    for route in routes:
        handler = make_handler(route, api.barrier, api.machine)
        app.router.add_route(route.method, route.path, handler)
    for path in ui_files.FILES:
        app.router.add_route("GET", path, ui_files.send)
    app.on_response_prepare.append(_harden)
    if guard is not None:
        app.on_response_prepare.append(close_unless_admitted)
    return app


@web.middleware
async def _socket_role(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Give a client of the admin socket the role ``admin``, or the one that it asks for.

    The socket's file mode decides who may connect. ``wgmap ui`` lowers its browser's role.
    """
    name = request.headers.get(ROLE_HEADER, "admin")
    if name not in ROLES:
        raise ConfigError(f"{ROLE_HEADER}: not one of {', '.join(ROLES)}")
    request[CALLER] = Caller(ROLES[name])
    return await handler(request)


async def _harden(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers["Server"] = "wgmap"
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers.setdefault("Cache-Control", "no-store")
