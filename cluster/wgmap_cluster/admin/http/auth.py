"""Authentication over TCP: bearer tokens, and rate limits for requests with and without one.

The guard only finds the caller's role. ``routing`` decides whether that role is enough.
"""

from http import HTTPStatus

from aiohttp import web
from aiohttp.typedefs import Handler

from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.errors import ConfigError
from wgmap_cluster.admin.http import ui_files
from wgmap_cluster.admin.http.connections import MAX_PER_TOKEN, Connections, source_of
from wgmap_cluster.admin.http.routing import CALLER, ROLE, problem
from wgmap_cluster.admin.http.tokens import TokenFile, bearer_token
from wgmap_cluster.rate_limit import RateLimiter

REQUESTS = (50.0, 200)  # per second and burst, for each token
FAILURES = (0.5, 10)  # likewise for each source's requests without a valid token; then 429
_LOG = Log("admin.guard")


class Guard:
    """Lets requests with a valid token, and those for the web UI's files, reach their handlers."""

    def __init__(self, tokens: TokenFile, connections: Connections) -> None:
        self._tokens = tokens
        self._connections = connections
        self._requests = RateLimiter(*REQUESTS)
        self._failures = RateLimiter(*FAILURES)

    @web.middleware
    async def authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Record the name and role of the request's token and call the handler, or refuse."""
        if ui_files.is_requested(request):
            return await handler(request)
        try:
            holder = self._tokens.check(bearer_token(request.headers))
        except ConfigError as error:
            _LOG.error("cannot read the token file; all requests are denied", reason=error)
            return problem(HTTPStatus.SERVICE_UNAVAILABLE, "tokens cannot be read; see the log")
        if holder is None:
            return self._unauthorized(request)
        if not self._requests.allows(holder.name, now()):
            return _too_many("too many requests with this token")
        if not self._connections.claim(request.protocol, holder):
            return _too_many(f"this token has {MAX_PER_TOKEN} connections already")
        request[CALLER] = f"token {holder.name}"
        request[ROLE] = holder.role
        with self._connections.serving(request.protocol):
            return await handler(request)

    def _unauthorized(self, request: web.Request) -> web.Response:
        if not self._failures.allows(source_of(request.remote or ""), now()):
            return _too_many("too many requests without a valid token")
        answer = problem(HTTPStatus.UNAUTHORIZED, "needs a valid bearer token")
        answer.headers["WWW-Authenticate"] = 'Bearer realm="wgmap"'
        return answer


async def close_unless_admitted(request: web.Request, response: web.StreamResponse) -> None:
    """End the connection after an answer that no token's limit has counted.

    Otherwise any client could keep the process busy with pipelined requests or an endless body.
    This is a response hook because aiohttp answers some requests before any middleware.
    """
    if ROLE not in request:
        response.headers["Connection"] = "close"
        request.protocol.close()


def _too_many(detail: str) -> web.Response:
    answer = problem(HTTPStatus.TOO_MANY_REQUESTS, detail)
    answer.headers["Retry-After"] = "2"
    return answer
