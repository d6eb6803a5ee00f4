"""``wgmap ui``: a way for a browser on this host to the admin socket.

It listens on 127.0.0.1 alone and prints a link with a single-use code in its fragment, which
browsers send to no server. The page exchanges the code for a bearer token and keeps that in the
tab's session storage. So no URL in a history or a process list stays valid, and no other port gets
the token, as it would get a cookie (RFC 6265, 8.5). Requests that another site's page sends are
refused by their Host and Origin.

The proxy does not decide what is allowed: it names a role, and the server checks its routes.
"""

import argparse
import asyncio
import contextlib
import secrets
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

import aiohttp
from aiohttp import web

from wgmap.errors import ConfigError
from wgmap_cluster.admin import ui_files
from wgmap_cluster.admin.http.tokens import ROLE_HEADER, Role, bearer_token
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.commands import Report

HOST = "127.0.0.1"
SESSION_PATH = "/session"  # a POST exchanges the code for the token; web/api.js sends it
PASSED_ON = ("Content-Type", "If-Match")
PASSED_BACK = (
    *("Content-Type", "ETag", "Link", "Total-Count"),
    *("Cache-Control", "X-Content-Type-Options", "Allow", "Retry-After"),
)


def ui(client: Client, options: argparse.Namespace) -> Report:
    """Serve until interrupted."""
    client.get("/v1/status")  # no answer is an error before a browser opens
    client.progress.over()
    # The page can revoke a peer and nothing more, so it never needs the role admin.
    proxy = Proxy(client.path, Role.READ if options.read_only else Role.OPERATE)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(proxy, options.port))
    return Report(None, "", silent=True)


class Proxy:
    """Passes requests of one browser on to the admin socket."""

    def __init__(self, path: Path, role: Role) -> None:
        """``path``: the admin socket. ``role``: what the browser may do there."""
        self._code: str | None = secrets.token_urlsafe(32)
        self._token = secrets.token_urlsafe(32)
        self._path = path
        self._role = role
        self._hosts: frozenset[str] = frozenset()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Let in, refuse, or pass on."""
        origin = request.headers.get("Origin")
        is_own = origin is None or origin.removeprefix("http://") in self._hosts
        if request.headers.get("Host") not in self._hosts or not is_own:
            return web.Response(status=403, text="cross-origin request denied\n")
        if ui_files.is_requested(request):
            return await ui_files.send(request)
        if request.method == "POST" and request.path == SESSION_PATH:
            return self._exchange_code(request)
        if not _shows(request, self._token):
            return _unauthorized()
        return await self._pass_on(request)

    def listens_at(self, port: int) -> str:
        """Note the port; returns the address to open."""
        self._hosts = frozenset((f"{HOST}:{port}", f"localhost:{port}"))
        return f"http://{HOST}:{port}/#once={self._code}"

    def _exchange_code(self, request: web.Request) -> web.Response:
        if self._code is None or not _shows(request, self._code):
            return _unauthorized()
        self._code = None
        return web.json_response({"token": self._token}, headers={"Cache-Control": "no-store"})

    async def _pass_on(self, request: web.Request) -> web.StreamResponse:
        headers = _some(request.headers, PASSED_ON)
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
                ) as answer,
            ):
                back = _some(answer.headers, PASSED_BACK)
                response = web.StreamResponse(status=answer.status, headers=back)
                await response.prepare(request)
                async for piece in answer.content.iter_any():
                    await response.write(piece)
                return response
        except aiohttp.ClientConnectionError:
            return web.Response(status=503, text="the server does not answer\n")


def _shows(request: web.Request, secret: str) -> bool:
    """Return whether the request's bearer token is ``secret``."""
    token = bearer_token(request.headers)
    return token.isascii() and secrets.compare_digest(token, secret)


def _unauthorized() -> web.Response:
    text = "open the address that wgmap ui printed; it works once\n"
    return web.Response(status=401, text=text, headers={"WWW-Authenticate": 'Bearer realm="ui"'})


def _some(headers: Mapping[str, str], names: tuple[str, ...]) -> dict[str, str]:
    return {name: headers[name] for name in names if name in headers}


async def _serve(proxy: Proxy, port: int) -> None:
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", proxy.handle)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
    await runner.setup()
    site = web.TCPSite(runner, HOST, port)
    try:
        await site.start()
    except (OSError, OverflowError) as error:
        raise ConfigError(f"{HOST}:{port}: {error}") from error
    try:
        address = proxy.listens_at(runner.addresses[0][1])
        sys.stdout.write(f"open this in a browser on this host (valid once):\n{address}\n")
        sys.stdout.flush()
        ended = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
        await ended.wait()
    finally:
        await runner.cleanup()
