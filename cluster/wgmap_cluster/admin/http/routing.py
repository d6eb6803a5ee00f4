"""Calls a route's handler for an HTTP request, and turns its result or error into a response.

``api.route`` describes the parameters and results that handlers can have.
"""

import asyncio
import inspect
import json
import pwd
import re
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing
from http import HTTPStatus
from itertools import islice
from typing import Any
from urllib.parse import urlencode

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import ValidationError

from wgmap.cli.api_client import REPETITION, WARNING
from wgmap.clock import now
from wgmap.config import describe_validation_error
from wgmap.daemon.log import Logger
from wgmap.errors import (
    ConfigError,
    ForbiddenError,
    TooFastError,
    TooLargeError,
    UnavailableError,
    WgmapError,
)
from wgmap.limits.token_bucket import RateLimiter
from wgmap.net import unix
from wgmap.protocol.shared_gateways import VERSION_HEADER
from wgmap_cluster.admin.api.barrier import ReadBarrier
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.openapi import PROBLEM_JSON, Problem
from wgmap_cluster.admin.api.paging import Page
from wgmap_cluster.admin.api.route import (
    DIAGNOSTIC_PATHS,
    IF_MATCH,
    LAST_EVENT_ID,
    Barrier,
    Chunks,
    Polled,
    Route,
    parse_body,
)
from wgmap_cluster.admin.api.upgrades import CONFIRMED_WARNING
from wgmap_cluster.admin.tokens import Person, Principal
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.state import formats
from wgmap_cluster.state.commands import Origin
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Author, Role, Token
from wgmap_cluster.stream.notes import ClusterTime

ROWS_PER_CHUNK = 200  # of a long array; other requests are served between the chunks
CHUNK_BYTES = 32 * 1024  # A chunk also ends at this size, because a tenant can make its rows long.
WRITE_S = 30.0  # timeout for writing one chunk of a response
READ_BYTES = 64 * 1024
READ_S = 60.0  # timeout for reading one chunk of a request
# A tenant's policy fits with JSON's escapes. Validation can take a hundred times a body's size.
MAX_TENANT_BODY_BYTES = 400 * 1024
PRINCIPAL: web.RequestKey[Principal] = web.RequestKey(
    "principal"
)  # set if the request has a valid token
CALLER = web.RequestKey("caller", Caller)  # the caller's rights; no handler runs without them
# The last check of a token, just before the handler runs. It is told whether a barrier succeeded.
AUTHORIZE: web.RequestKey[Callable[[bool], Awaitable[None]]] = web.RequestKey("authorize")
SERVER = web.AppKey("server", str)  # the name of this server
TIME = web.AppKey("time", ClusterTime)
LOG_LIMIT = web.AppKey("log_limit", RateLimiter)  # of refusals by tenant, and failures by route
_ETAG = re.compile(r'"([^"]*)"')
_VERSION = re.compile("[0-9]{1,9}")
_LOG = Logger("admin")


def make_handler(route: Route, barrier: ReadBarrier, machine: Machine) -> Handler:
    """Return the aiohttp handler of a route, which lets WgmapErrors pass to ``problems``.

    This handler is the only caller of the route's function, and authorises on every listener.
    """

    async def handle(request: web.Request) -> web.StreamResponse:
        _check_rights(route, request)
        arguments = _url_arguments(route, request)
        arguments |= await _special_arguments(route, request)
        is_confirmed = await _pass_barrier(route, barrier, request[CALLER])
        if AUTHORIZE in request:
            await request[AUTHORIZE](is_confirmed)
        if route.method != "GET":
            _require_connection(request)
        headers = {}
        if route.position:  # It is read first, so the answer reflects all events up to it.
            headers[LAST_EVENT_ID] = route.position(request[CALLER], arguments.get("tenant"))
        version = formats.version(machine.state)
        result = route.function(**arguments)
        if inspect.isawaitable(result):
            result = await result
        is_operators_change = route.method != "GET" and not request[CALLER].is_tenant
        if is_operators_change and formats.version(machine.state) > version:
            headers[WARNING] = CONFIRMED_WARNING
        return await _respond(route, request, result, headers)

    return handle


def _require_connection(request: web.Request) -> None:
    """Raise UnavailableError if the client has closed its connection.

    A server that was paused finds old requests in its sockets. Their clients have given up, and
    may have made later changes at another server, which the old requests would undo.
    """
    if request.transport is None or request.transport.is_closing():
        raise UnavailableError("not done: the client has closed its connection")


async def _pass_barrier(route: Route, barrier: ReadBarrier, caller: Caller) -> bool:
    """Run the read barrier that a route asks for; return whether a quorum confirmed the state.

    Raises UnavailableError if the route requires that confirmation, and there is none.
    """
    kind = route.barrier or (Barrier.OPTIONAL if route.method == "GET" else Barrier.REQUIRED)
    if kind in (Barrier.REQUIRED, Barrier.RECOVERY):
        await barrier.require(caller, during_restore=kind is Barrier.RECOVERY)
        return True
    if kind is Barrier.OWN or route.path in DIAGNOSTIC_PATHS:
        return False
    return await barrier.attempt()


def _check_rights(route: Route, request: web.Request) -> None:
    """Raise ForbiddenError unless the caller may use a route."""
    caller = request[CALLER]
    if route.is_for_owners != _is_owner(request):
        raise ForbiddenError("the owners of devices, and nobody else, use the routes below /v1/my")
    is_open = route.is_for_tenants or not caller.is_tenant
    if route.is_for_owners or (is_open and _has_role(route, request)):
        return
    if request.app[LOG_LIMIT].allows(caller.tenant, now()):
        _LOG.warning("refused", caller=_caller_name(request), method=route.method, path=route.path)
    if not route.is_for_tenants:
        caller.forbid_tenant("do this")
    if caller.role is route.role is Role.GATEWAY:
        raise ForbiddenError("this token is for another gateway or seat; see wgmap token list")
    raise ForbiddenError(
        f"needs the role {route.role.name.lower()}, not {caller.role.name.lower()}"
    )


def _is_owner(request: web.Request) -> bool:
    principal = request.get(PRINCIPAL)
    return isinstance(principal, Person) and principal.is_owner


def _has_role(route: Route, request: web.Request) -> bool:
    role = request[CALLER].role
    if route.role is not Role.GATEWAY or role is Role.ADMIN:
        return role >= route.role
    principal = request.get(PRINCIPAL)
    place = request.match_info["gateway"], request.match_info["seat"]
    return isinstance(principal, Token) and (principal.gateway, str(principal.seat)) == place


def _url_arguments(route: Route, request: web.Request) -> dict[str, Any]:
    """Validate the path and the query; raises ConfigError."""
    values: dict[str, Any] = {}
    for name, value in (*request.match_info.items(), *request.query.items()):
        if route.is_repeatable(name):
            values.setdefault(name, []).append(value)
        elif name in values:
            raise ConfigError(f"{name}: more than once")
        else:
            values[name] = value
    try:
        return dict(route.parameters.model_validate(values))
    except ValidationError as error:
        raise ConfigError(describe_validation_error(error, "the query")) from None


async def _special_arguments(route: Route, request: web.Request) -> dict[str, Any]:
    arguments: dict[str, Any] = {}
    if "caller" in route.hints:
        arguments["caller"] = request[CALLER]
    if route.is_for_owners:
        arguments["owner"] = request[PRINCIPAL]
    if "chunks" in route.hints:
        arguments["chunks"] = _stream_body(request)
    arguments |= _header_arguments(route, request)
    if "body" in route.hints:
        limit = _body_limit(route, request[CALLER])
        try:
            data = await request.clone(client_max_size=limit).read()
        except web.HTTPRequestEntityTooLarge as error:
            raise TooLargeError(
                f"the body: over {limit} bytes; send it in smaller parts"
            ) from error
        except (ConnectionError, web.RequestPayloadError) as error:
            raise ConfigError("the body is malformed, or stopped before its end") from error
        arguments["body"] = parse_body(data, route.hints["body"])
    if "origin" in route.hints:
        arguments["origin"] = _origin(request)
    return arguments


def _header_arguments(route: Route, request: web.Request) -> dict[str, Any]:
    arguments: dict[str, Any] = {}
    if "revision" in route.hints:
        arguments["revision"] = _parse_if_match(request.headers.get("If-Match", "*"))
    if "is_repetition" in route.hints:
        arguments["is_repetition"] = request.headers.get(REPETITION) == "true"
    if "last_event_id" in route.hints:
        arguments["last_event_id"] = request.headers.get(LAST_EVENT_ID) or None
    if "known_etags" in route.hints:
        arguments["known_etags"] = _ETAG.findall(request.headers.get("If-None-Match", ""))
    if "machine_version" in route.hints:
        arguments["machine_version"] = _parse_version(request.headers.get(VERSION_HEADER, "1"))
    return arguments


def _body_limit(route: Route, caller: Caller) -> int:
    if caller.is_tenant:
        return min(route.max_body_bytes, MAX_TENANT_BODY_BYTES)
    return route.max_body_bytes


def _origin(request: web.Request) -> Origin:
    principal = request.get(PRINCIPAL)
    return Origin(
        server=request.app[SERVER],
        operator=_caller_name(request),
        wall=request.app[TIME].isoformat(),
        address=request.remote or "",
        author=Author.TENANT if request[CALLER].is_tenant else Author.OPERATOR,
        token=principal.id if isinstance(principal, Token) else None,
        person=principal.id if isinstance(principal, Person) else None,
        role=request[CALLER].role,
        by_owner=_is_owner(request),
    )


def _caller_name(request: web.Request) -> str:
    """Return the token's or person's name over TCP, or the client's user on the unix socket.

    The name is for the audit trail and grants nothing. It is empty if the client has hung up.
    """
    if PRINCIPAL in request:
        return request[PRINCIPAL].operator
    connection = request.get_extra_info("socket")
    if connection is None:
        return ""
    uid = unix.peer_credentials(connection).uid
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def _parse_if_match(header: str) -> int | None:
    match = IF_MATCH.fullmatch(header.strip())
    if match is None:
        raise ConfigError(f"If-Match: {header!r} is not a valid ETag; send it with its quotes")
    return int(match[1]) if match[1] else None


def _parse_version(header: str) -> int:
    if not _VERSION.fullmatch(header):
        raise ConfigError(f"{VERSION_HEADER}: {header!r} is not a number")
    return int(header)


async def _stream_body(request: web.Request) -> Chunks:
    """Yield the body as it arrives; raises UnavailableError if it breaks off or stalls."""
    while True:
        try:
            async with asyncio.timeout(READ_S):
                chunk = await request.content.read(READ_BYTES)
        except (TimeoutError, ConnectionError, web.RequestPayloadError) as error:
            raise UnavailableError("the body stopped before its end") from error
        if not chunk:
            return
        yield chunk


async def _respond(
    route: Route, request: web.Request, result: Any, headers: dict[str, str]
) -> web.StreamResponse:
    if isinstance(result, Iterator):
        return await _stream_response(request, route.media, _encode_array(result), headers)
    if isinstance(result, AsyncGenerator):
        return await _stream_response(request, route.media, result, headers)
    if isinstance(result, Page):
        chunks = _encode_array(iter(result.rows))
        headers |= _page_headers(request, result)
        return await _stream_response(request, route.media, chunks, headers)
    if isinstance(result, Polled):
        headers["ETag"] = f'"{result.etag}"'
        if result.data is None:
            return web.Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)
        return web.Response(body=result.data, content_type=route.media, headers=headers)
    if route.etag:
        headers["ETag"] = f'"{route.etag(result)}"'
    status = HTTPStatus.CREATED if route.creates and result["changed"] else HTTPStatus.OK
    return web.json_response(result, headers=headers, status=status)


async def _encode_array(rows: Iterator[object]) -> Chunks:
    """Encode a JSON array in chunks, with a line for each row: there may be a hundred thousand."""
    separator = "["
    while batch := list(_encode_chunk(rows)):
        yield (separator + ",\n".join(batch)).encode()
        separator = ",\n"
    yield b"[]" if separator == "[" else b"]"


def _encode_chunk(rows: Iterator[object]) -> Iterator[str]:
    size = 0
    for text in map(json.dumps, islice(rows, ROWS_PER_CHUNK)):
        yield text
        size += len(text)
        if size >= CHUNK_BYTES:
            return


async def _stream_response(
    request: web.Request, media: str, chunks: Chunks, headers: dict[str, str]
) -> web.StreamResponse:
    """Send chunks as fast as the client reads, and yield to the event loop between them."""
    response = web.StreamResponse(headers=headers)
    response.content_type = media
    response.headers["X-Accel-Buffering"] = "no"  # Otherwise nginx holds events back.
    async with aclosing(chunks):
        # The headers wait for the first chunk, so that an early error still gets its status.
        chunk = await anext(chunks, None)
        try:
            await response.prepare(request)
        except ConnectionError:  # The client has hung up.
            return response
        while chunk is not None:
            try:
                async with asyncio.timeout(WRITE_S):
                    await response.write(chunk)
            except (TimeoutError, ConnectionError):
                if request.transport is not None:
                    # A normal close would make the truncated response look complete.
                    request.transport.abort()
                break
            await asyncio.sleep(0)
            chunk = await anext(chunks, None)
    return response


def _page_headers(request: web.Request, page: Page[Any]) -> dict[str, str]:
    """Return the total number of rows, and the link to the next page (RFC 8288)."""
    headers = {} if page.total is None else {"Total-Count": str(page.total)}
    if page.after is not None:
        query = [(name, value) for name, value in request.query.items() if name != "after"]
        query.append(("after", page.after))
        # The link is relative, because a reverse proxy may serve the API below any path.
        headers["Link"] = f'<{request.rel_url.raw_name}?{urlencode(query)}>; rel="next"'
    return headers


def problem(status: int, detail: str, position: int | None = None) -> web.Response:
    """Return an error response (RFC 9457); ``position`` is the invalid item of a batch."""
    title = HTTPStatus(status).phrase
    body = Problem(type="about:blank", title=title, status=int(status), detail=detail)
    if position is not None:
        body["position"] = position
    return web.Response(status=status, text=json.dumps(body), content_type=PROBLEM_JSON)


@web.middleware
async def problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn the errors of handlers, and of aiohttp itself, into error responses."""
    try:
        return await handler(request)
    except TooFastError as error:
        response = problem(error.http_status, str(error))
        response.headers["Retry-After"] = str(error.retry_after_s)
        return response
    except WgmapError as error:
        return problem(error.http_status, str(error), error.position)
    except LogError as error:  # The replica has logged the cause, and this server is stopping.
        detail = f"this server's log failed; ask another whether the change was made: {error}"
        return problem(HTTPStatus.SERVICE_UNAVAILABLE, detail)
    except web.HTTPError as error:
        response = problem(error.status, f"{request.method} {request.path}: {error.reason}")
        if "Allow" in error.headers:
            response.headers["Allow"] = error.headers["Allow"]
        return response
    except Exception:  # noqa: BLE001  # The details go to the journal, never to the client.
        path = request.match_info.route.resource
        if request.app[LOG_LIMIT].allows(path, now()):
            reason = traceback.format_exc()
            _LOG.error("a request failed", method=request.method, path=path, reason=reason)
        return problem(HTTPStatus.INTERNAL_SERVER_ERROR, "see this server's journal")
