"""HTTP client for the admin API. It uses only the standard library, to start quickly."""

import http.client
import json
import queue
import re
import select
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import parse_qs, quote, urlencode, urlsplit

from wgmap import text
from wgmap.cli.progress import Progress
from wgmap.clock import now
from wgmap.errors import (
    ChangedError,
    ConfigError,
    ConflictError,
    NotFoundError,
    UnavailableError,
    WgmapError,
)
from wgmap.net import unix

READ_TIMEOUT_S = 30.0
CONNECT_TIMEOUT_S = 3.0  # over TCP, including TLS; then the next server is tried
MAX_RATE_LIMIT_WAITS = 10  # in one request; each chunk of a tenant's policy may need one
MAX_RATE_LIMIT_WAIT_S = 300
# A change waits for other servers. A revocation takes up to twice the largest staleness limit.
CHANGE_TIMEOUT_S = 150.0
PROGRESS_POLL_S = 1.0  # while a long change is under way
# A connection is used again only this soon, so that no server or proxy closes it at that moment.
REUSE_S = 1.0
MAX_URL_BYTES = 8000  # A server or a proxy would refuse more without naming the cause.
CHUNK_BYTES = 64 * 1024
MAX_RESPONSE_BYTES = 1 << 30  # A list of 100,000 peers or mappings has about 30 MB.
# The header that marks a change which another server may have made already. If all of its values
# are in effect, the server then answers 200 although If-Match names the state before the change.
REPETITION = "Wgmap-Repetition"
WARNING = "Wgmap-Warning"  # the header with a consequence of a change for the whole cluster
_NEXT_LINK = re.compile(r'\?([^?>]*)>; rel="next"')  # finds the query of the next page
_ERRORS_BY_STATUS: dict[int, type[WgmapError]] = {
    ConfigError.http_status: ConfigError,
    NotFoundError.http_status: NotFoundError,
    ConflictError.http_status: ConflictError,
    ChangedError.http_status: ChangedError,
    UnavailableError.http_status: UnavailableError,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: ConfigError,
    # A reverse proxy answers with these for a server that is down.
    HTTPStatus.BAD_GATEWAY: UnavailableError,
    HTTPStatus.GATEWAY_TIMEOUT: UnavailableError,
}
Values: TypeAlias = Mapping[str, Any]
Headers: TypeAlias = dict[str, str]
Body: TypeAlias = bytes | Iterable[bytes] | None


class ListPage(NamedTuple):
    """One page of a list of the API."""

    rows: list[Any]
    total: int | None  # the number of rows in all pages together, if the server tells it
    after: str | None  # the cursor for the next page; None on the last page


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = unix.connect(self._path, self.timeout)


class SocketTarget(NamedTuple):
    """The admin socket of the server on this host."""

    path: Path

    def __str__(self) -> str:
        return str(self.path)

    def connect(self, timeout_s: float) -> http.client.HTTPConnection:
        """Open a connection. Raises OSError."""
        return _UnixConnection(self.path, timeout_s)


class UrlTarget(NamedTuple):
    """The API of a server over TLS."""

    host: str
    port: int
    tls: ssl.SSLContext
    base: str = ""  # the path below which a reverse proxy serves it

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"https://{host}:{self.port}{self.base}"

    def connect(self, timeout_s: float) -> http.client.HTTPConnection:
        """Open a connection. Raises OSError."""
        connection = http.client.HTTPSConnection(
            self.host, self.port, timeout=CONNECT_TIMEOUT_S, context=self.tls
        )
        connection.connect()
        connection.sock.settimeout(timeout_s)
        return connection


Target: TypeAlias = SocketTarget | UrlTarget


def url_targets(urls: Iterable[str], ca: Path | None) -> list[UrlTarget]:
    """Parse API server URLs of the form ``https://HOST[:PORT][/PATH]``. Raises ConfigError.

    With the file ``ca``, TLS trusts only the CAs in that file instead of the system's.
    """
    try:
        tls = ssl.create_default_context(cafile=ca)
    except OSError as error:
        reason = "not a certificate in PEM" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigError(f"--ca {ca}: {reason}") from error
    targets = []
    for url in urls:
        try:
            parts = urlsplit(url)
            port = parts.port or http.client.HTTPS_PORT
        except ValueError as error:
            raise ConfigError(f"--server {url}: must be https://HOST:PORT[/PATH]") from error
        if parts.scheme != "https" or not parts.hostname or parts.query:
            raise ConfigError(f"--server {url}: must be https://HOST:PORT[/PATH]")
        base = quote(parts.path.rstrip("/"), safe="/%")
        targets.append(UrlTarget(parts.hostname, port, tls, base))
    return targets


_Wait: TypeAlias = Callable[
    [http.client.HTTPConnection], http.client.HTTPResponse
]  # until a response begins


class _Request(NamedTuple):
    method: str
    path: str
    body: Body
    headers: Headers
    timeout_s: float
    wait: _Wait | None


class _Connections:
    """Opens connections, and keeps the last one for the next request if ``keeps_idle`` is set."""

    def __init__(self) -> None:
        self.keeps_idle = False
        self._idle: list[tuple[Target, http.client.HTTPConnection, float]] = []

    def open(self, target: Target, timeout_s: float) -> http.client.HTTPConnection:
        """Return a connection that nobody else uses. Raises OSError."""
        if self._idle:
            owner, connection, since = self._idle.pop()
            if owner == target and now() - since < REUSE_S and not _is_readable(connection):
                connection.sock.settimeout(timeout_s)
                return connection
            connection.close()
        return target.connect(timeout_s)

    def release(self, target: Target, connection: http.client.HTTPConnection) -> None:
        """Take a connection back whose response was read to its end."""
        self.close_idle()
        if self.keeps_idle and connection.sock is not None:
            self._idle.append((target, connection, now()))
        else:
            connection.close()

    def close_idle(self) -> None:
        """Close the connection that is kept, if any."""
        while self._idle:
            self._idle.pop()[1].close()


def _is_readable(connection: http.client.HTTPConnection) -> bool:
    """Return whether the server has sent something, or has closed the connection."""
    poller = select.poll()
    poller.register(connection.sock, select.POLLIN)
    return bool(poller.poll(0))


def _await_response(
    connection: http.client.HTTPConnection,
) -> queue.SimpleQueue[http.client.HTTPResponse | Exception]:
    """Wait for a response in a thread: under TLS, a readable socket may have only a ticket."""
    outcomes = queue.SimpleQueue[http.client.HTTPResponse | Exception]()

    def read() -> None:
        try:
            outcomes.put(connection.getresponse())
        except (OSError, http.client.HTTPException) as error:
            outcomes.put(error)

    connection.sock.settimeout(None)
    Thread(target=read, daemon=True).start()
    return outcomes


class Client:
    """A client of the admin API, with failover between servers.

    A request goes to the next server even if the last one may have received it, so one of its
    copies can arrive after later changes. A change that may give a right must therefore name the
    state on which it was decided: see ``read_etag`` and ``change``.

    All methods raise the WgmapError that matches the response's status, or UnavailableError if no
    server can be reached. JSON is decoded by ``text.loads``. ``warnings`` collects the responses'
    WARNING headers.
    """

    def __init__(
        self,
        targets: Path | Sequence[Target],
        progress: Progress | None = None,
        token: str | Callable[[], str] = "",
        headers: Headers | None = None,
    ) -> None:
        """Create a client for API servers, or for an admin socket's path, which needs no token.

        The token of a sign-in is given as a function, because it may expire during a long command.
        ``headers`` are sent with every request.
        """
        self.targets: list[Target] = (
            [SocketTarget(targets)] if isinstance(targets, Path) else list(targets)
        )
        self._token = token
        self._headers = headers or {}
        self._connections = _Connections()
        self.warnings: list[str] = []
        self.progress = progress or Progress("wgmap")
        self.progress.say(f"waiting for the server at {self.targets[0]}")

    @contextmanager
    def keeping_alive(self) -> Iterator[None]:
        """Let requests that follow each other share a connection, and close it at the end."""
        self._connections.keeps_idle = True
        try:
            yield
        finally:
            self._connections.keeps_idle = False
            self._connections.close_idle()

    def socket_path(self) -> Path:
        """Return the path of the admin socket; raises ConfigError if the client uses TCP."""
        target = self.targets[0]
        if not isinstance(target, SocketTarget):
            raise ConfigError(f"this command runs only on a server; in a browser, open {target}")
        return target.path

    def get(self, path: str, query: Values | None = None, timeout_s: float = READ_TIMEOUT_S) -> Any:
        """Send a GET request and return the JSON response."""
        with self._request("GET", with_query(path, query), None, timeout_s) as response:
            return _read_json(response)

    def get_page(self, path: str, query: Values) -> ListPage:
        """Return a page of a list, with the values of its headers Total-Count and Link."""
        with self._request("GET", with_query(path, query), None, READ_TIMEOUT_S) as response:
            rows = _read_json(response)
            total = response.getheader("Total-Count", "")
            link = _NEXT_LINK.search(response.getheader("Link", ""))
        cursors = parse_qs(link[1]).get("after") if link else None
        return ListPage(
            rows, int(total) if total.isdecimal() else None, cursors[0] if cursors else None
        )

    def get_if_changed(self, path: str, etag: str, timeout_s: float) -> tuple[Any, str] | None:
        """Return a JSON resource and its ETag, or None if that is still ``etag``."""
        headers = {"If-None-Match": etag} if etag else {}
        with self._request("GET", path, None, timeout_s, headers) as response:
            if response.status == HTTPStatus.NOT_MODIFIED:
                return None
            return _read_json(response), response.getheader("ETag", "")

    def post(self, path: str, body: bytes, timeout_s: float) -> None:
        """Send JSON that is already encoded, and discard the response."""
        with self._request("POST", path, body, timeout_s) as response:
            if response.status >= HTTPStatus.BAD_REQUEST:
                _read_json(response)  # raises the error

    def change(
        self, method: str, path: str, body: Values | Iterable[bytes] = (), revision: object = None
    ) -> Any:
        """Send a JSON object, or chunks of bytes, and return the JSON response.

        ``revision`` is sent as If-Match: if the resource has another ETag, nothing is changed and
        ChangedError is raised. After a failover that is UnavailableError, because the first server
        may have made the change. So ChangedError means that no copy was applied or is under way.
        """
        data = json.dumps(body).encode() if isinstance(body, Mapping) else body or None
        headers = {} if revision in (None, "") else {"If-Match": f'"{revision}"'}
        with self._request(method, path, data, CHANGE_TIMEOUT_S, headers) as response:
            return _read_json(response)

    def change_slowly(self, method: str, path: str, is_progressing: Callable[[], bool]) -> Any:
        """Send a change that may take minutes, and return the JSON response.

        ``is_progressing`` is called every second, and may send requests. The wait for the response
        begins anew whenever it returns True.
        """

        def wait(connection: http.client.HTTPConnection) -> http.client.HTTPResponse:
            outcomes = _await_response(connection)
            deadline = now() + CHANGE_TIMEOUT_S
            while now() < deadline:
                with suppress(queue.Empty):
                    if isinstance(outcome := outcomes.get(timeout=PROGRESS_POLL_S), Exception):
                        raise outcome
                    return outcome
                if is_progressing():
                    deadline = now() + CHANGE_TIMEOUT_S
            raise TimeoutError

        with self._request(method, path, b"{}", CHANGE_TIMEOUT_S, wait=wait) as response:
            return _read_json(response)

    def read_etag(self, path: str) -> int:
        """Return the ETag of a peer, a group, a tenant or a policy, for ``change``.

        It is taken from the body, because a proxy may drop the header.
        """
        view = self.get(path)
        etag = view.get("revision", view.get("etag"))
        if not isinstance(etag, int):
            raise WgmapError(f"not done: the server's answer to GET {path} has no revision")
        return etag

    def receive(
        self,
        path: str,
        query: Values | None = None,
        timeout_s: float = READ_TIMEOUT_S,
        headers: Headers | None = None,
    ) -> Iterator[bytes]:
        """Send a GET request and yield the raw chunks of the response as they arrive."""
        with self._request("GET", with_query(path, query), None, timeout_s, headers) as response:
            if response.status >= HTTPStatus.BAD_REQUEST:
                _read_json(response)  # raises the error
            while chunk := response.read1(CHUNK_BYTES):
                yield chunk

    @contextmanager
    def _request(
        self,
        method: str,
        path: str,
        body: Body,
        timeout_s: float,
        headers: Headers | None = None,
        *,
        wait: _Wait | None = None,
    ) -> Iterator[http.client.HTTPResponse]:
        if len(path) > MAX_URL_BYTES:
            raise ConfigError(f"a name or a search is too long: over {MAX_URL_BYTES} bytes in all")
        headers = self._headers | (headers or {})
        if token := self._token() if callable(self._token) else self._token:
            headers["Authorization"] = f"Bearer {token}"
        is_repeatable = not isinstance(body, Iterator)
        failures: list[str] = []
        for remaining in reversed(range(len(self.targets))):
            has_yielded = False
            try:
                request = _Request(method, path, body, headers, timeout_s, wait)
                with _exchange(self._connections, self.targets[0], request) as response:
                    if _ERRORS_BY_STATUS.get(response.status) is UnavailableError:
                        _read_json(response)  # raises the error
                    if warning := response.getheader(WARNING):
                        self.warnings.append(warning)
                    has_yielded = True
                    yield response
                    return
            except UnavailableError as error:
                failures.append(str(error))
                is_unsent = isinstance(error, _NotConnectedError)
                if has_yielded or not remaining or not (is_repeatable or is_unsent):
                    raise UnavailableError("; ".join(dict.fromkeys(failures))) from error
                if method != "GET" and not is_unsent:
                    headers[REPETITION] = "true"
            except (NotFoundError, ConflictError) as error:
                _explain_refusal(error, failures[-1] if REPETITION in headers else None)
                raise
            self.targets.append(self.targets.pop(0))


def _explain_refusal(error: WgmapError, earlier_failure: str | None) -> None:
    """Add advice to a refusal. For a repetition, ``earlier_failure`` says how the last copy ended.

    Raises UnavailableError if a repetition was refused as stale, because the change that the server
    has found may be that of an earlier copy.
    """
    if isinstance(error, ChangedError):
        error.args = (f"{error}; look at it again before you repeat the command",)
    if earlier_failure is None:
        return
    # A repeated deletion, for example, finds nothing.
    error.args = (f"{error}; but this was a repetition, after: {earlier_failure}",)
    if isinstance(error, ChangedError):
        raise UnavailableError(f"the change may have been done: {error}") from error


class _NotConnectedError(UnavailableError):
    """The connection failed before the server received any part of the request."""


@contextmanager
def _exchange(
    connections: _Connections, target: Target, request: _Request
) -> Iterator[http.client.HTTPResponse]:
    """Send an HTTP request to one API server, and yield the response.

    After a 429 (rate limit) it waits and retries, unless the body is a stream.
    """
    if isinstance(target, UrlTarget):
        request = request._replace(path=target.base + request.path)
    try:
        connection = connections.open(target, request.timeout_s)
    except OSError as error:
        raise _NotConnectedError(_describe(target, error)) from error
    is_complete = False
    try:
        response = _send(connection, request)
        for _ in range(0 if isinstance(request.body, Iterator) else MAX_RATE_LIMIT_WAITS):
            if response.status != HTTPStatus.TOO_MANY_REQUESTS:
                break
            connection.close()
            time.sleep(_retry_after_s(response))
            connection = target.connect(request.timeout_s)
            response = _send(connection, request)
        yield response
        is_complete = response.isclosed()
    except TimeoutError as error:
        reason = f"{target}: no answer in {request.timeout_s:.0f} s"
        raise UnavailableError(_with_advice(reason, request)) from error
    except OSError as error:
        raise UnavailableError(_with_advice(_describe(target, error), request)) from error
    except http.client.HTTPException as error:
        reason = f"{target}: incomplete answer ({error!r})"
        raise UnavailableError(_with_advice(reason, request)) from error
    finally:
        if is_complete:
            connections.release(target, connection)
        else:
            connection.close()


def _with_advice(failure: str, request: _Request) -> str:
    """Say what became of a request that was sent, and got no answer."""
    if request.method == "GET":
        return failure
    return f"{failure}; the change may be done, in part or whole, or may still go on"


def _retry_after_s(response: http.client.HTTPResponse) -> int:
    seconds = response.getheader("Retry-After", "")
    return min(int(seconds), MAX_RATE_LIMIT_WAIT_S) if seconds.isdecimal() else 1


def path_segment(name: str) -> str:
    """Quote a name for use in a URL's path. Raises ConfigError if it is empty."""
    if not name:
        raise ConfigError("the name must not be empty")
    return quote(name, safe="")


def with_query(path: str, query: Values | None) -> str:
    """Append a query to a path. A list becomes a repeated parameter."""
    return f"{path}?{urlencode(query, doseq=True)}" if query else path


def _send(connection: http.client.HTTPConnection, request: _Request) -> http.client.HTTPResponse:
    try:
        connection.request(request.method, request.path, request.body, request.headers)
    except (BrokenPipeError, ConnectionResetError):
        # The server may have rejected the request before reading all of it. Its response says why.
        with suppress(OSError, http.client.HTTPException):
            return connection.getresponse()
        raise
    return request.wait(connection) if request.wait else connection.getresponse()


def _describe(target: Target, error: OSError) -> str:
    """Return the message for an error of a connection, with the likely remedy."""
    reason = error.strerror or str(error)
    is_local = isinstance(target, SocketTarget)
    match error:
        case ssl.SSLCertVerificationError():
            advice = "use a name from the certificate, and give it or its issuer with --ca FILE"
            reason = f"its certificate is refused: {error.verify_message} ({advice})"
        case ssl.SSLError():
            reason = "TLS failed (is this the port of the server's admin.listen?)"
        case TimeoutError() if not is_local:
            reason = f"no connection in {CONNECT_TIMEOUT_S:.0f} s (does a firewall drop this port?)"
        case ConnectionRefusedError() if not is_local:
            reason += " (does the server run, and is this the port of its admin.listen?)"
        case FileNotFoundError() | ConnectionRefusedError() if is_local:
            reason += (
                " (no map server runs here; use --socket PATH for another socket, or --server)"
            )
        case PermissionError() if is_local:
            reason += " (run as root)"
        case _:
            pass
    return f"{target}: {reason}"


def _read_json(response: http.client.HTTPResponse) -> Any:
    """Return the body of a successful response, or raise the error that the body describes."""
    try:
        body = text.loads(response.read(MAX_RESPONSE_BYTES))
    except ValueError as error:
        if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            advice = "raise its limit (client_max_body_size in nginx), or run this on a server"
            raise ConfigError(f"the request is too large for a reverse proxy; {advice}") from error
        reason = f"the server answered {response.status} without JSON"
        if response.status == HTTPStatus.BAD_REQUEST:
            reason += " (is the token too long for a proxy? nginx: large_client_header_buffers)"
        raise UnavailableError(reason) from error
    if response.status < HTTPStatus.BAD_REQUEST:
        return body
    # The body has problem details (RFC 9457). For a batch, "position" is the rejected item's index.
    detail = body.get("detail") or f"the server answered {response.status}"
    if response.status == HTTPStatus.UNAUTHORIZED:
        detail = f"the sign-in or $WGMAP_TOKEN is refused: {detail}"
    problem = _ERRORS_BY_STATUS.get(response.status, WgmapError)(detail)
    problem.position = body.get("position")
    raise problem
