"""The HTTP proxy of ``wgmap ui``, between a browser on this host and the admin socket.

It listens only on 127.0.0.1 and prints a link with a single-use code in its fragment, which
browsers do not send to servers. The page exchanges the code for a bearer token and keeps the token
in the tab's session storage. So a URL in a history or a process list is useless afterwards, and the
token does not reach other ports of this host, as a cookie would (RFC 6265, section 8.5). Requests
from the pages of other sites are rejected by their Host and Origin headers.

The proxy does not authorize requests. It adds a role to each, and the server enforces that role.
"""

import asyncio
import contextlib
import secrets
import signal
from collections.abc import Mapping
from pathlib import Path

import aiohttp
from aiohttp import web

from wgmap.cli.api_client import REPETITION
from wgmap.cli.output import echo
from wgmap.errors import ConfigError
from wgmap_cluster.admin.api.policies import MAX_BODY_BYTES
from wgmap_cluster.admin.http import ui_files
from wgmap_cluster.admin.tokens import ROLE_HEADER, bearer_token
from wgmap_cluster.state.rows import Role

HOST = "127.0.0.1"
SESSION_PATH = "/session"  # web/api.js posts the code here and receives the token.
REQUEST_HEADERS = ("Content-Type", "If-Match", REPETITION)
RESPONSE_HEADERS = (
    "Content-Type",
    "ETag",
    "Link",
    "Total-Count",
    "Cache-Control",
    "X-Content-Type-Options",
    "Allow",
    "Retry-After",
)


def serve(socket: Path, role: Role, port: int) -> None:
    """Print the link and serve until SIGINT or SIGTERM. Raises ConfigError for an unusable port."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(Proxy(socket, role), port))


class Proxy:
    """Forwards the requests of one browser to the admin socket at ``path``, limited to ``role``."""

    def __init__(self, path: Path, role: Role) -> None:
        self._code: str | None = secrets.token_urlsafe(32)
        self._token = secrets.token_urlsafe(32)
        self._path = path
        self._role = role
        self._hosts: frozenset[str] = frozenset()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Serve the UI's files and the sign-in, and forward authenticated requests."""
        origin = request.headers.get("Origin")
        is_same_origin = origin is None or origin.removeprefix("http://") in self._hosts
        if request.headers.get("Host") not in self._hosts or not is_same_origin:
            return web.Response(status=403, text="cross-origin request denied\n")
        if ui_files.is_requested(request):
            return await ui_files.send(request)
        if request.method == "POST" and request.path == SESSION_PATH:
            return self._exchange_code(request)
        if not _has_bearer(request, self._token):
            return _unauthorized()
        return await self._forward(request)

    def bind_port(self, port: int) -> str:
        """Set the proxy's local port, and return the single-use link for the browser."""
        self._hosts = frozenset((f"{HOST}:{port}", f"localhost:{port}"))
        return f"http://{HOST}:{port}/#once={self._code}"

    def _exchange_code(self, request: web.Request) -> web.Response:
        if self._code is None or not _has_bearer(request, self._code):
            return _unauthorized()
        self._code = None
        return web.json_response({"token": self._token}, headers={"Cache-Control": "no-store"})

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        headers = _select_headers(request.headers, REQUEST_HEADERS)
        headers[ROLE_HEADER] = self._role.name.lower()
        body = await request.read() if request.method != "GET" else None
        timeout = aiohttp.ClientTimeout(total=None)
        connector = aiohttp.UnixConnector(str(self._path))
        try:
            async with (
                aiohttp.ClientSession(connector=connector, timeout=timeout) as session,
                session.request(
                    request.method,
                    f"http://localhost{request.raw_path}",
                    headers=headers,
                    data=body,
                    allow_redirects=False,
                ) as upstream,
            ):
                response_headers = _select_headers(upstream.headers, RESPONSE_HEADERS)
                response = web.StreamResponse(status=upstream.status, headers=response_headers)
                await response.prepare(request)
                async for chunk in upstream.content.iter_any():
                    await response.write(chunk)
                return response
        except aiohttp.ClientConnectionError:
            return web.Response(status=502, text="the server does not answer\n")


def _has_bearer(request: web.Request, secret: str) -> bool:
    token = bearer_token(request.headers)
    return token.isascii() and secrets.compare_digest(token, secret)


def _unauthorized() -> web.Response:
    text = "open the address that wgmap ui printed; it works once\n"
    return web.Response(status=401, text=text, headers={"WWW-Authenticate": 'Bearer realm="ui"'})


def _select_headers(headers: Mapping[str, str], names: tuple[str, ...]) -> dict[str, str]:
    return {name: headers[name] for name in names if name in headers}


async def _serve(proxy: Proxy, port: int) -> None:
    app = web.Application(client_max_size=MAX_BODY_BYTES)  # A policy is the largest request.
    app.router.add_route("*", "/{path:.*}", proxy.handle)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
    await runner.setup()
    site = web.TCPSite(runner, HOST, port)
    try:
        await site.start()
    except (OSError, OverflowError) as error:
        raise ConfigError(f"{HOST}:{port}: {error}") from error
    try:
        link = proxy.bind_port(runner.addresses[0][1])
        echo(f"open this in a browser on this host (valid once):\n{link}")
        terminated = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
        await terminated.wait()
    finally:
        await runner.cleanup()
