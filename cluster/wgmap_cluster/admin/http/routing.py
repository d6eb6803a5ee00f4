"""What the API consists of: a table of operations, from which server, checks and description come.

An operation is a function that knows nothing of HTTP; what it returns is the answer: a JSON value,
rows of one, a page of them, or bytes that are sent as they come. Its parameters say what it takes:
``body`` is what was sent, ``pieces`` the same as it comes, ``origin`` who asks, ``revision`` what
If-Match says (RFC 9110, 13.1.1). All others are in the path or the query. What it raises becomes
application/problem+json (RFC 9457).
"""

import asyncio
import inspect
import json
import pwd
import socket
import struct
import traceback
import typing
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from http import HTTPStatus
from itertools import islice
from typing import Any, NotRequired
from urllib.parse import urlencode

from aiohttp import web
from aiohttp.typedefs import Handler
from pydantic import ValidationError, create_model
from typing_extensions import TypedDict

from wgmap.config import Section, describe_validation_error
from wgmap.daemon.log import Log
from wgmap.errors import ConfigError, UnavailableError, WgmapError
from wgmap_cluster.admin.browsing import Page
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.admin.requests import Pieces, parse
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.state.commands import Origin

JSON = "application/json"
JSON_LINES = "application/jsonl"
PROBLEM_JSON = "application/problem+json"
BYTES = "application/octet-stream"
GIVEN = frozenset({"body", "pieces", "origin", "revision", "return"})
ROWS = 200  # written before other work gets its turn
WRITE_S = 30.0  # for one piece, to a client that does not read
READ_BYTES = 64 * 1024
READ_S = 60.0  # for one piece of what a client sends
TOTAL = "Total-Count"
CALLER = web.RequestKey("caller", str)  # of a request whose token is known
ROLE = web.RequestKey("role", Role)  # the caller's; no operation runs without it
SERVER = web.AppKey("server", str)  # the name of this one
_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid
_LOG = Log("admin")


@dataclass(frozen=True)
class Route:
    """One operation. Its function's docstring is its summary.

    ``answer`` is the type of what it returns, where its signature doesn't say that.
    """

    method: str
    path: str
    function: Callable[..., Any]
    role: Role
    answer: Any = None
    tag: Callable[[Any], int] | None = None  # of an answer: its ETag
    creates: bool = False  # 201 where the answer says that something changed
    media: str = JSON

    @cached_property
    def hints(self) -> dict[str, Any]:
        """The types of what the function takes and returns."""
        return typing.get_type_hints(self.function, include_extras=True)

    @cached_property
    def parameters(self) -> type[Section]:
        """What is in the path and the query."""
        fields: dict[str, Any] = {
            name: (self.hints[name], ... if each.default is each.empty else each.default)
            for name, each in inspect.signature(self.function).parameters.items()
            if name not in GIVEN
        }
        return create_model("Parameters", __base__=Section, **fields)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Answer a request if the caller's role allows it; raises WgmapErrors.

        This is the only way to the function, and the only check of roles for all listeners.
        """
        if request[ROLE] < self.role:
            return self._forbidden(request)
        answer = self.function(**self._found(request), **await self._given(request))
        if inspect.isawaitable(answer):
            answer = await answer
        if isinstance(answer, Iterator):
            answer = _array(answer)
        if isinstance(answer, AsyncGenerator):
            return await _send(request, self.media, answer)
        headers = {"ETag": f'"{self.tag(answer)}"'} if self.tag else {}
        if isinstance(answer, Page):
            headers = _links(request, answer)
            answer = answer.rows
        status = HTTPStatus.CREATED if self.creates and answer["changed"] else HTTPStatus.OK
        return web.json_response(answer, headers=headers, status=status)

    def _forbidden(self, request: web.Request) -> web.Response:
        _LOG.warning("refused", caller=_operator(request), method=self.method, path=self.path)
        needed = self.role.name.lower()
        held = request[ROLE].name.lower()
        return problem(HTTPStatus.FORBIDDEN, f"needs the role {needed}, not {held}")

    def _found(self, request: web.Request) -> dict[str, Any]:
        values: dict[str, str] = {}
        for name, value in (*request.match_info.items(), *request.query.items()):
            if name in values:
                raise ConfigError(f"{name}: more than once")
            values[name] = value
        try:
            return dict(self.parameters.model_validate(values))
        except ValidationError as error:
            raise ConfigError(describe_validation_error(error, "the query")) from None

    async def _given(self, request: web.Request) -> dict[str, Any]:
        given: dict[str, Any] = {}
        if "pieces" in self.hints:
            given["pieces"] = _pieces(request)
        if "revision" in self.hints:
            given["revision"] = _revision(request.headers.get("If-Match", "*"))
        if "body" in self.hints:
            given["body"] = parse(await request.read(), self.hints["body"])
        if "origin" in self.hints:
            wall = datetime.now(UTC).isoformat(timespec="seconds")
            given["origin"] = Origin(request.app[SERVER], _operator(request), wall)
        return given


def _operator(request: web.Request) -> str:
    """Name who asks, for the audit trail alone; "" once it hung up.

    Over TCP it is the token's name, else who the socket's credentials say.
    """
    caller: str | None = request.get(CALLER)
    if caller is not None:
        return caller
    connection = request.get_extra_info("socket")
    if connection is None:
        return ""
    raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(raw)
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def _revision(text: str) -> int | None:
    number = text.strip().strip('"')
    if number == "*":
        return None
    if not (number.isascii() and number.isdigit() and len(number) < 19):
        raise ConfigError(f"If-Match: {text!r} is not a valid ETag")
    return int(number)


async def _pieces(request: web.Request) -> Pieces:
    """Yield the body as it comes; raises UnavailableError where it breaks off or stalls."""
    while True:
        try:
            async with asyncio.timeout(READ_S):
                piece = await request.content.read(READ_BYTES)
        except (TimeoutError, ConnectionError, web.RequestPayloadError) as error:
            raise UnavailableError("the body stopped before its end") from error
        if not piece:
            return
        yield piece


async def _array(rows: Iterator[object]) -> Pieces:
    """Write an array of a hundred thousand rows, say."""
    before = "["
    while piece := list(islice(rows, ROWS)):
        yield (before + ", ".join(map(json.dumps, piece))).encode()
        before = ", "
    yield b"[]" if before == "[" else b"]"


async def _send(request: web.Request, media: str, pieces: Pieces) -> web.StreamResponse:
    """Send pieces as they come, while the client reads; the log must beat meanwhile."""
    response = web.StreamResponse()
    response.content_type = media
    async with aclosing(pieces):
        piece = await anext(pieces, None)  # what cannot be done is a problem before the first one
        await response.prepare(request)
        while piece is not None:
            try:
                async with asyncio.timeout(WRITE_S):
                    await response.write(piece)
            except (TimeoutError, ConnectionError):
                if request.transport is not None:
                    request.transport.abort()  # else what it got would end as if it were whole
                break
            await asyncio.sleep(0)
            piece = await anext(pieces, None)
    return response


def _links(request: web.Request, page: Page[Any]) -> dict[str, str]:
    """Say how many rows there are, and where the next page is (RFC 8288)."""
    headers = {TOTAL: str(page.total)}
    if page.after is not None:
        query = urlencode({**request.query, "after": page.after})
        headers["Link"] = f'<{request.path}?{query}>; rel="next"'
    return headers


class Problem(TypedDict):
    """What went wrong (RFC 9457)."""

    type: str
    title: str
    status: int
    detail: str
    position: NotRequired[int]  # of the item of several that is at fault, from 0


def problem(status: int, detail: str, position: int | None = None) -> web.Response:
    """Make an answer that says what went wrong, and with which item of several."""
    title = HTTPStatus(status).phrase
    body = Problem(type="about:blank", title=title, status=int(status), detail=detail)
    if position is not None:
        body["position"] = position
    return web.Response(status=status, text=json.dumps(body), content_type=PROBLEM_JSON)


@web.middleware
async def problems(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn the errors of handlers and of aiohttp itself into problem answers."""
    try:
        return await handler(request)
    except WgmapError as error:
        return problem(error.http_status, str(error), error.position)
    except LogError as error:  # this server ends, and has logged it
        detail = f"this server's Raft log failed; ask another whether the change was made: {error}"
        return problem(HTTPStatus.SERVICE_UNAVAILABLE, detail)
    except web.HTTPError as error:
        answer = problem(error.status, f"{request.method} {request.path}: {error.reason}")
        if "Allow" in error.headers:
            answer.headers["Allow"] = error.headers["Allow"]
        return answer
    except Exception:  # noqa: BLE001  # the boundary: what it is, is in the log alone
        path = request.match_info.route.resource
        _LOG.error(
            "a request failed", method=request.method, path=path, reason=traceback.format_exc()
        )
        return problem(HTTPStatus.INTERNAL_SERVER_ERROR, "see this server's journal")
