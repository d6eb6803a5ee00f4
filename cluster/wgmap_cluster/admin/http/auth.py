"""Authentication over TCP: bearer tokens, and rate limits for requests with and without one.

A bearer token is an API token, or the ID token of a person who has signed in with OpenID Connect.
``Guard`` finds the *principal*, the API token or person behind a request, and with it the caller's
rights. ``routing`` decides whether those rights suffice. The path alone decides which provider's
tokens count, so that of the owners of devices can never give a role.

An unknown client can cause costly work: the check of an ID token's signature, and a *read barrier*,
the wait for the log's latest entries in case a token is new. To limit both, a refusal ends its
connection. Each wrong ID token therefore needs a TLS handshake of its own, and ``connections``
rate-limits those.
"""

from http import HTTPStatus
from ipaddress import ip_address

from aiohttp import web
from aiohttp.typedefs import Handler

from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.errors import ForbiddenError, UnavailableError
from wgmap.limits.limit import Limit
from wgmap.limits.sources import source_of
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.api.route import DIAGNOSTIC_PATHS, OWNERS_PATH
from wgmap_cluster.admin.http import ui_files
from wgmap_cluster.admin.http.connections import MAX_PER_TENANT, MAX_PER_TOKEN, Connections
from wgmap_cluster.admin.http.routing import AUTHORIZE, CALLER, PRINCIPAL, problem
from wgmap_cluster.admin.oidc import id_tokens
from wgmap_cluster.admin.oidc.discovery import SETTINGS_PATH
from wgmap_cluster.admin.oidc.provider import Provider
from wgmap_cluster.admin.tokens import Person, Principal, TokenError
from wgmap_cluster.runtime.rate_limit import cpu_time_s

REQUESTS = Rate(per_s=50.0, burst=200)  # for each token
TENANT_REQUESTS = Rate(per_s=100.0, burst=400)  # for all tokens of one tenant
FAILURES = Rate(per_s=0.5, burst=10)  # a source's requests without a valid token; then 429
LOGGED_SOURCE_FAILURES = Rate(per_s=0.1, burst=10)  # lines in the journal, for each source
LOGGED_FAILURES = Rate(per_s=1.0, burst=100)  # for all sources together
_IS_LAST = web.RequestKey("is_last", bool)  # on its connection
_IS_WITHIN_FAILURES = web.RequestKey("is_within_failures", bool)
_LOG = Logger("admin")


class Guard:
    """Authenticates requests over TCP. Only the web UI and the sign-in settings need no token."""

    def __init__(
        self,
        api: AdminApi,
        connections: Connections,
        staff: Provider | None,
        owners: Provider | None,
    ) -> None:
        """Set up authentication and rate limits for API requests over TCP.

        Without an OpenID Connect provider for the ``staff``, only API tokens give a role.
        """
        self._machine = api.machine
        self._is_current = api.is_current
        self._barrier = api.barrier
        self._staff = staff
        self._owners = owners
        self._connections = connections
        self._requests = RateLimiter(REQUESTS)
        self._tenant_requests = RateLimiter(TENANT_REQUESTS)
        self._meter = api.meter
        self._time = api.time
        self._failures = RateLimiter(FAILURES)
        self._logged_failures = Limit(each=LOGGED_SOURCE_FAILURES, total=LOGGED_FAILURES)
        self._counters = api.counters

    @web.middleware
    async def authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Record the name and rights of the request's token and call the handler, or refuse."""
        self._connections.begin(request)
        is_for_owners = request.path.startswith((OWNERS_PATH, ui_files.OWNERS_PAGE))
        provider = self._owners if is_for_owners else self._staff
        if ui_files.is_requested(request):
            return await ui_files.send(request, provider.origins if provider else ())
        if request.method == "GET" and request.path in (SETTINGS_PATH, f"/my{SETTINGS_PATH}"):
            return web.json_response(await provider.client_settings() if provider else None)
        if request.method == "GET" and f"{request.path}/" == ui_files.OWNERS_PAGE:
            return web.Response(status=HTTPStatus.FOUND, headers={"Location": "my/"})
        try:
            principal = await self._identify(request, provider)
        except TokenError as error:
            return self._unauthorized(request, str(error))
        if tokens.has_expired(principal, self._time.unix_time()):
            advice = "sign in again" if isinstance(principal, Person) else "ask for a new one"
            answer = self._unauthorized(request, f"the token has expired; {advice}")
            if answer.status == HTTPStatus.UNAUTHORIZED:  # Its source is within the rate limit.
                await self._require_quorum()  # A lone server has only its own clock.
            return answer
        return await self._admit(request, principal, handler)

    async def _admit(
        self, request: web.Request, principal: Principal, handler: Handler
    ) -> web.StreamResponse:
        """Call the handler with the rights of a valid token, within the token's rate limits."""
        if refusal := self._check_limits(request, principal):
            return _too_many(refusal)
        request[PRINCIPAL] = principal
        request[CALLER] = Caller(principal.role, principal.tenant)
        request[AUTHORIZE] = lambda confirmed: self._authorize(principal, request.path, confirmed)
        request[_IS_LAST] = self._connections.is_last(request)
        with self._connections.serving(request):
            if principal.tenant is None:
                return await handler(request)
            return await self._meter.run(principal.tenant, handler(request))

    async def _identify(self, request: web.Request, provider: Provider | None) -> Principal:
        """Return the request's principal. Retry after a read barrier, as the token may be new."""
        text = tokens.bearer_token(request.headers)
        index = self._machine.index
        try:
            return await self._find_principal(text, provider)
        except TokenError:
            if text and self._allows_failure(request):
                await self._barrier.attempt()
            if self._machine.index == index:
                raise
        return await self._find_principal(text, provider)

    async def _find_principal(self, text: str, provider: Provider | None) -> Principal:
        """Return a token's principal, even if expired. Raises TokenError or UnavailableError."""
        if provider is not None and id_tokens.is_id_token(text):
            try:
                return self._verify(text, provider)
            except id_tokens.UnknownKeyError:
                await provider.refresh()
                return self._verify(text, provider)
        token = tokens.find(self._machine.state.tokens, text)
        if token is None:
            raise TokenError("needs a valid bearer token")
        if token.suspended:
            advice = "the cluster's operator must run wgmap token resume"
            raise TokenError(f"the token is suspended since a restore; {advice}")
        return token

    def _verify(self, text: str, provider: Provider) -> Person:
        """Verify an ID token. The CPU time for a valid token is charged to its tenant."""
        started_at = cpu_time_s()
        unix_time = self._time.unix_time()
        person = id_tokens.verify(
            text, provider.keys, provider.config, self._machine.state, unix_time
        )
        if person.tenant is not None and not tokens.has_expired(person, unix_time):
            self._meter.charge(person.tenant, cpu_time_s() - started_at)
        return person

    def _check_limits(self, request: web.Request, principal: Principal) -> str | None:
        """Count a request against its token's limits, and return why it is refused, or None."""
        if not self._requests.allows((principal.tenant, principal.operator), now()):
            return "too many requests with this token"
        tenant = principal.tenant
        if tenant is not None and not self._tenant_requests.allows(tenant, now()):
            return "too many requests with the tokens of this tenant"
        if tenant is not None and self._meter.debt_s(tenant):
            return "this tenant's requests cause too much work; ask for fewer rows"
        if not self._connections.claim(request.protocol, principal):
            return f"this token has {MAX_PER_TOKEN} connections, or its tenant {MAX_PER_TENANT}"
        return None

    async def _authorize(self, principal: Principal, path: str, is_confirmed: bool) -> None:
        """Check the token again after the whole request has arrived, which a client can delay."""
        if not is_confirmed and path not in DIAGNOSTIC_PATHS:
            await self._require_quorum()
        if not tokens.is_valid(self._machine.state, principal, self._time.unix_time()):
            raise ForbiddenError("the token has just been revoked, or has expired")

    async def _require_quorum(self) -> None:
        if not await self._is_current():
            raise UnavailableError(
                "not done: this server has no quorum, so it cannot check the token; ask another"
            )

    def _allows_failure(self, request: web.Request) -> bool:
        """Count a request without a valid token against its source address; False over the limit.

        A request is counted only once.
        """
        if _IS_WITHIN_FAILURES not in request:
            request[_IS_WITHIN_FAILURES] = self._failures.allows(_source(request), now())
        return request[_IS_WITHIN_FAILURES]

    def _unauthorized(self, request: web.Request, detail: str) -> web.Response:
        self._report_wrong_token(request, _source(request), detail)
        if self._allows_failure(request):
            answer = problem(HTTPStatus.UNAUTHORIZED, detail)
        else:
            answer = _too_many(f"{detail} (too many requests without a valid token)")
        # Several clients may share a source (NAT), so both answers give the reason and ask for a
        # sign-in.
        answer.headers["WWW-Authenticate"] = 'Bearer realm="wgmap"'
        return answer

    def _report_wrong_token(self, request: web.Request, source: bytes | None, reason: str) -> None:
        text = tokens.bearer_token(request.headers)
        if not text:
            return
        self._counters["wrong_tokens"] += 1
        if source and self._logged_failures.allows(source, now()):
            # Only a known name is logged, because any other text may be somebody's secret.
            named = self._machine.state.tokens.get(text.partition(".")[0])
            caller = named.operator if named else "unknown"
            _LOG.warning(
                "wrong or expired token", caller=caller, client=request.remote, reason=reason
            )


async def close_unless_admitted(request: web.Request, response: web.StreamResponse) -> None:
    """Close the connection after a request that was not admitted, or is marked as its last.

    Otherwise any client could keep the process busy with pipelined requests or an endless body.
    This is a response hook because aiohttp answers some requests before any middleware.
    """
    if CALLER not in request or request.get(_IS_LAST):
        response.headers["Connection"] = "close"
        request.protocol.close()


def _source(request: web.Request) -> bytes | None:
    return source_of(ip_address(request.remote)) if request.remote else None


def _too_many(detail: str) -> web.Response:
    answer = problem(HTTPStatus.TOO_MANY_REQUESTS, detail)
    answer.headers["Retry-After"] = "2"
    return answer
