"""Which requests over TCP are allowed: bearer tokens with roles, and limits for both."""

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from http import HTTPStatus
from ssl import SSLContext
from typing import NoReturn
from weakref import WeakSet

from aiohttp import web
from aiohttp.typedefs import Handler

from wgmap.clock import now
from wgmap.errors import ConfigError
from wgmap.log import Log
from wgmap_cluster.admin.routes import CALLER, Route, problem
from wgmap_cluster.admin.tokens import Role, TokenFile
from wgmap_cluster.rate_limit import Limit

REQUESTS = (50.0, 200)  # a second and at once, of each token
FAILURES = (0.5, 10)  # of each source address; then its requests are refused unread
MAX_CONNECTIONS = 128  # more are closed at once
HANDSHAKE_S = 5.0
REST_S = 1.0  # after a client that could not be let in
TOKEN_S = 10.0  # until a connection must have shown a valid token
RECHECK_S = 1.0  # between two looks at the token of a request that lasts
_LOG = Log("admin.guard")


class Guard:
    """Lets connections and requests through to their handlers."""

    def __init__(self, tokens: TokenFile, routes: Iterable[Route], public: Iterable[str]) -> None:
        """``public``: paths without a token: the files of the web UI, which hold no secret."""
        self._tokens = tokens
        self._roles = {(route.method, route.path): route.role for route in routes}
        self._public = frozenset(public)
        self._requests = Limit(*REQUESTS)
        self._failures = Limit(*FAILURES)
        self._turn = asyncio.Lock()  # to accept
        self._open: WeakSet[asyncio.BaseTransport] = WeakSet()
        self._known: WeakSet[asyncio.BaseTransport] = WeakSet()  # a valid token came over these

    async def serve(
        self, listener: socket.socket, factory: Callable[[], asyncio.Protocol], tls: SSLContext
    ) -> NoReturn:
        """Let in one client after the other: as many shake hands at a time as of these run."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with self._turn:
                    client, _ = await loop.sock_accept(listener)
                connecting = loop.connect_accepted_socket(
                    factory, client, ssl=tls, ssl_handshake_timeout=HANDSHAKE_S
                )
                self._opened((await connecting)[0])
            except OSError as error:  # of TLS as well, or there is no descriptor left
                _LOG.debug("client dropped", reason=error)
                await asyncio.sleep(REST_S)

    def _opened(self, transport: asyncio.Transport) -> None:
        if sum(not each.is_closing() for each in self._open) >= MAX_CONNECTIONS:
            transport.abort()
            return
        self._open.add(transport)
        asyncio.get_running_loop().call_later(TOKEN_S, self._close_unknown, transport)

    def _close_unknown(self, transport: asyncio.Transport) -> None:
        if transport not in self._known:
            transport.abort()

    @web.middleware
    async def guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answer a request that is allowed, for as long as its token is valid."""
        if (refusal := self._refused(request)) is not None:
            return refusal
        watch = asyncio.create_task(self._end_when_revoked(request))
        try:
            return await handler(request)
        finally:
            watch.cancel()

    async def _end_when_revoked(self, request: web.Request) -> None:
        """Break off an answer that lasts, such as a stream of events, when its token is gone."""
        await asyncio.sleep(RECHECK_S)
        if CALLER not in request:  # it needed none
            return
        with suppress(ConfigError):
            while self._tokens.check(_token(request)):  # noqa: ASYNC110  # a file
                await asyncio.sleep(RECHECK_S)
        if request.transport is not None:
            request.transport.abort()

    def _refused(self, request: web.Request) -> web.Response | None:
        """Return the problem with a request, if there is one, and note who asks."""
        if request.method in ("GET", "HEAD") and request.path in self._public:
            return None
        try:
            holder = self._tokens.check(_token(request))
        except ConfigError as error:
            _LOG.error("cannot read the token file; all requests are denied", reason=error)
            return problem(HTTPStatus.SERVICE_UNAVAILABLE, "tokens cannot be read; see the log")
        if holder is None:
            return self._unauthorized(request)
        if request.transport is not None:
            self._known.add(request.transport)
        request[CALLER] = f"token {holder.name}"
        if not self._requests.allows(holder.name, now()):
            return _too_many("too many requests with this token")
        resource = request.match_info.route.resource
        path = resource.canonical if resource is not None else ""
        needed = self._roles.get((request.method, path), Role.READ)
        if holder.role >= needed:
            return None
        _LOG.warning("refused", caller=holder.name, method=request.method, path=path)
        detail = (
            f"needs the role {needed.name.lower()}; {holder.name} has {holder.role.name.lower()}"
        )
        return problem(HTTPStatus.FORBIDDEN, detail)

    def _unauthorized(self, request: web.Request) -> web.Response:
        if not self._failures.allows(request.remote or "", now()):
            return _too_many("too many requests without a valid token")
        answer = problem(HTTPStatus.UNAUTHORIZED, "needs a valid bearer token")
        answer.headers["WWW-Authenticate"] = 'Bearer realm="wgmap"'
        return answer


def _token(request: web.Request) -> str:
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def _too_many(detail: str) -> web.Response:
    answer = problem(HTTPStatus.TOO_MANY_REQUESTS, detail)
    answer.headers["Retry-After"] = "2"
    return answer
