"""The HTTP server of the admin API: a unix socket, and where an operator opens it TLS over TCP.

It serves the table of ``api``, described at ``/v1/openapi.json``, and the files of the web UI.
"""

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path

from aiohttp import web

from wgmap import accepting, unixsocket
from wgmap.errors import ConfigError
from wgmap.log import Log
from wgmap_cluster.admin import api
from wgmap_cluster.admin.guard import Guard
from wgmap_cluster.admin.operations import Operations
from wgmap_cluster.admin.requests import MAX_BODY_BYTES
from wgmap_cluster.admin.routes import SERVER, Route, problems
from wgmap_cluster.admin.tokens import TokenFile
from wgmap_cluster.config import AdminSection

SHUTDOWN_S = 3.0
KEEPALIVE_S = 15.0  # of a connection without requests
MAX_HANDSHAKES = 256  # at a time: each takes 256 KB; the kernel keeps those that come meanwhile

# The web UI: files of this package, served as they are. They hold no secret.
UI_FOLDER = Path(__file__).parent / "static"
UI_FILES = {f"/{one.name}": one for one in UI_FOLDER.iterdir()} | {"/": UI_FOLDER / "index.html"}
UI_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
UI_HEADERS = {
    # Nothing from outside, no inline script or style, in nobody's frame.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none';"
    " frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",  # after an upgrade browsers get the new files
}
_LOG = Log("admin")


class AdminServer:
    """Serves Operations."""

    def __init__(self, operations: Operations, path: Path, tcp: AdminSection | None = None) -> None:
        """Listen on the unix socket ``path``, and where ``tcp`` says so."""
        self._operations = operations
        self._routes = api.table(operations)
        self._path = path
        self._tcp = tcp
        self._open = AsyncExitStack()  # ends what was started, the last first

    async def start(self) -> None:
        """Listen; raises ConfigError where a listener cannot be had."""
        async with AsyncExitStack() as opening:
            listener = unixsocket.listen(self._path)
            opening.callback(listener.close)
            runner = await self._run(opening, None)
            opening.callback(self._path.unlink, missing_ok=True)  # while it is nobody else's
            await web.SockSite(runner, listener, backlog=accepting.TURN).start()
            accepting.ready([listener])
            if self._tcp is not None and self._tcp.listen is not None:
                await self._open_tcp(opening, self._tcp)
            for job in (self._operations.events, self._operations.history, self._operations.health):
                opening.callback(asyncio.create_task(job.run()).cancel)
            opening.callback(self._operations.events.close)
            self._open = opening.pop_all()

    async def stop(self) -> None:
        """Finish what is being answered, for at most SHUTDOWN_S a listener; idempotent."""
        await self._open.aclose()

    async def _open_tcp(self, opening: AsyncExitStack, section: AdminSection) -> None:
        assert section.tokens is not None, "the section was checked"
        assert section.listen is not None, "the section was checked"
        context = section.tls()
        guard = Guard(TokenFile(section.tokens), self._routes, UI_FILES)
        runner = await self._run(opening, guard)
        assert runner.server is not None, "it is set up"
        try:
            listener = accepting.bind(section.listen)
            opening.callback(listener.close)
            listener.listen(accepting.BACKLOG)
        except OSError as error:
            raise ConfigError(
                f"admin.listen {section.listen}: {error.strerror or error}"
            ) from error
        listener.setblocking(False)
        for _ in range(MAX_HANDSHAKES):
            serving = guard.serve(listener, runner.server, context)
            opening.callback(asyncio.create_task(serving).cancel)
        _LOG.info("admin API over TLS", listen=section.listen)

    async def _run(self, opening: AsyncExitStack, guard: Guard | None) -> web.AppRunner:
        runner = web.AppRunner(
            make_app(self._routes, self._operations.name, guard),
            access_log=None,
            shutdown_timeout=SHUTDOWN_S,
            keepalive_timeout=KEEPALIVE_S,
        )
        opening.push_async_callback(runner.cleanup)
        await runner.setup()
        return runner


def make_app(routes: Iterable[Route], name: str, guard: Guard | None = None) -> web.Application:
    """Make the application of one listener of server ``name``; over TCP there is a guard."""
    middlewares = [problems] if guard is None else [problems, guard.guarded]
    app = web.Application(middlewares=middlewares, client_max_size=MAX_BODY_BYTES)
    app[SERVER] = name
    app.add_routes([web.route(one.method, one.path, one.handle) for one in routes])
    app.add_routes([web.get(path, _ui_file) for path in UI_FILES])
    app.on_response_prepare.append(_harden)
    return app


async def _harden(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers["Server"] = "wgmap"
    response.headers["X-Content-Type-Options"] = "nosniff"
    response.headers.setdefault("Cache-Control", "no-store")


async def _ui_file(request: web.Request) -> web.Response:
    """Send a file in one piece: a connection without a token may be closed at any moment."""
    path = UI_FILES[request.path]
    body, kind = path.read_bytes(), UI_TYPES[path.suffix]
    return web.Response(body=body, content_type=kind, charset="utf-8", headers=UI_HEADERS)
