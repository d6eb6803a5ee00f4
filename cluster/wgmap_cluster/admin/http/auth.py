"""Authentication over TCP: bearer tokens, and rate limits for requests with and without one.

The guard only finds the caller's rights. ``routing`` decides whether they are enough.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from ipaddress import ip_address

from aiohttp import web
from aiohttp.typedefs import Handler

from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.errors import ForbiddenError, UnavailableError
from wgmap.token_bucket import RateLimiter
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.http import ui_files
from wgmap_cluster.admin.http.connections import MAX_PER_TENANT, MAX_PER_TOKEN, Connections
from wgmap_cluster.admin.http.routing import AUTHORIZE, CALLER, TOKEN, problem
from wgmap_cluster.admin.metering import Meter
from wgmap_cluster.rate_limit import SourceLimiter, source_of
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Token
from wgmap_cluster.stream.proposer import ClusterTime

REQUESTS = (50.0, 200)  # per second and burst, for each token
TENANT_REQUESTS = (100.0, 400)  # likewise for all tokens of one tenant
FAILURES = (0.5, 10)  # likewise for each source's requests without a valid token; then 429
LOGGED_FAILURES = ((0.1, 10), (1.0, 100))  # lines in the journal: of each source, and of all
# A server without a quorum cannot know that a token is still valid, and shows only its own plight.
DIAGNOSTIC_PATHS = frozenset(
    f"/v1/{name}" for name in ("counters", "events", "history", "servers", "status", "whoami")
)
_IS_LAST = web.RequestKey("is_last", bool)  # on its connection
_LOG = Log("admin")


class Guard:
    """Lets requests with a valid token, and those for the web UI's files, reach their handlers."""

    def __init__(
        self,
        machine: Machine,
        connections: Connections,
        is_current: Callable[[], Awaitable[bool]],
        counters: Counter[str],
        meter: Meter,
        time: ClusterTime,
    ) -> None:
        """``is_current`` returns whether a quorum confirms this server's copy of the state."""
        self._machine = machine
        self._is_current = is_current
        self._connections = connections
        self._requests = RateLimiter(*REQUESTS)
        self._tenant_requests = RateLimiter(*TENANT_REQUESTS)
        self._meter = meter
        self._time = time
        self._failures = RateLimiter(*FAILURES)
        self._logged_failures = SourceLimiter(*LOGGED_FAILURES)
        self._counters = counters

    @web.middleware
    async def authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Record the name and rights of the request's token and call the handler, or refuse."""
        if ui_files.is_requested(request):
            return await handler(request)
        holder = tokens.find(self._machine.state.tokens, tokens.bearer_token(request.headers))
        if holder is None:
            return self._unauthorized(request, "needs a valid bearer token")
        if tokens.has_expired(holder, self._time.unix_time()):
            answer = self._unauthorized(request, "the token has expired; ask for a new one")
            if answer.status == HTTPStatus.UNAUTHORIZED:  # Its source is within the rate limit.
                await self._require_quorum()  # A lone server has only its own clock.
            return answer
        if refusal := self._check_limits(request, holder):
            return _too_many(refusal)
        request[TOKEN] = holder
        request[CALLER] = Caller(holder.role, holder.tenant)
        request[AUTHORIZE] = lambda: self._authorize(holder, request.path)
        with self._connections.serving(request.protocol):
            if holder.tenant is None:
                return await handler(request)
            request[_IS_LAST] = self._connections.is_used_up(request.protocol)
            return await self._meter.run(holder.tenant, handler(request))

    def _check_limits(self, request: web.Request, holder: Token) -> str | None:
        """Count a request against its token's limits, and return why it is refused, or None."""
        if not self._requests.allows(holder.name, now()):
            return "too many requests with this token"
        tenant = holder.tenant
        if tenant is not None and not self._tenant_requests.allows(tenant, now()):
            return "too many requests with the tokens of this tenant"
        if tenant is not None and self._meter.debt_s(tenant):
            return "this tenant's requests cause too much work; ask for fewer rows"
        if not self._connections.claim(request.protocol, holder):
            return f"this token has {MAX_PER_TOKEN} connections, or its tenant {MAX_PER_TENANT}"
        return None

    async def _authorize(self, holder: Token, path: str) -> None:
        """Check the token again once the whole request is here, which its sender can delay."""
        if path not in DIAGNOSTIC_PATHS:
            await self._require_quorum()
        if not tokens.is_valid(self._machine.state.tokens, holder, self._time.unix_time()):
            raise ForbiddenError("the token has just been revoked, or has expired")

    async def _require_quorum(self) -> None:
        if not await self._is_current():
            raise UnavailableError(
                "not done: this server has no quorum, so it cannot check the token; ask another"
            )

    def _unauthorized(self, request: web.Request, detail: str) -> web.Response:
        self._report_wrong_token(request)
        source = source_of(ip_address(request.remote)) if request.remote else None
        if not self._failures.allows(source, now()):
            return _too_many("too many requests without a valid token")
        answer = problem(HTTPStatus.UNAUTHORIZED, detail)
        answer.headers["WWW-Authenticate"] = 'Bearer realm="wgmap"'
        return answer

    def _report_wrong_token(self, request: web.Request) -> None:
        text = tokens.bearer_token(request.headers)
        if not text:
            return
        self._counters["wrong_tokens"] += 1
        if request.remote and self._logged_failures.allows(ip_address(request.remote), now()):
            # Only a known name is logged, because any other text may be somebody's secret.
            named = self._machine.state.tokens.get(text.partition(".")[0])
            caller = named.operator if named else "unknown"
            _LOG.warning("wrong or expired token", caller=caller, client=request.remote)


async def close_unless_admitted(request: web.Request, response: web.StreamResponse) -> None:
    """End the connection after an answer that no token's limit has counted, or that is its last.

    Otherwise any client could keep the process busy with pipelined requests or an endless body.
    This is a response hook because aiohttp answers some requests before any middleware.
    """
    if CALLER not in request or request.get(_IS_LAST):
        response.headers["Connection"] = "close"
        request.protocol.close()


def _too_many(detail: str) -> web.Response:
    answer = problem(HTTPStatus.TOO_MANY_REQUESTS, detail)
    answer.headers["Retry-After"] = "2"
    return answer
