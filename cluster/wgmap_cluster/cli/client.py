"""HTTP client for the admin socket. It uses only the standard library, to start quickly."""

import http.client
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import quote, urlencode

from wgmap.cli.progress import Progress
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
# A change waits for other servers. A revocation takes up to twice the largest staleness limit.
CHANGE_TIMEOUT_S = 150.0
CHUNK_BYTES = 64 * 1024
MAX_RESPONSE_BYTES = 1 << 30  # A list of 100,000 peers or mappings has about 30 MB.
_ERRORS_BY_STATUS: dict[int, type[WgmapError]] = {
    ConfigError.http_status: ConfigError,
    NotFoundError.http_status: NotFoundError,
    ConflictError.http_status: ConflictError,
    ChangedError.http_status: ChangedError,
    UnavailableError.http_status: UnavailableError,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: ConfigError,
}
Values: TypeAlias = Mapping[str, Any]
Headers: TypeAlias = dict[str, str]
Body: TypeAlias = bytes | Iterable[bytes] | None


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = unix.connect(self._path, self.timeout)


class Client:
    """Sends requests to the admin socket at ``path``, each on a new connection.

    All methods raise the WgmapError that matches the response's status, or UnavailableError if the
    server cannot be reached.
    """

    def __init__(self, path: Path, progress: Progress | None = None) -> None:
        self.path = path
        self.progress = progress or Progress("wgmap")
        self.progress.say(f"waiting for the server at {path}")

    def get(self, path: str, query: Values | None = None, timeout_s: float = READ_TIMEOUT_S) -> Any:
        """Send a GET request and return the JSON response."""
        with self._request("GET", _with_query(path, query), None, timeout_s) as response:
            return _read_json(response)

    def change(
        self, method: str, path: str, body: Values | Iterable[bytes] = (), revision: object = None
    ) -> Any:
        """Send a JSON object, or chunks of bytes, and return the JSON response.

        ``revision`` is sent as If-Match: if the resource has another ETag, nothing is changed and
        ChangedError is raised.
        """
        data = json.dumps(body).encode() if isinstance(body, Mapping) else body or None
        headers = {} if revision in (None, "") else {"If-Match": f'"{revision}"'}
        with self._request(method, path, data, CHANGE_TIMEOUT_S, headers) as response:
            return _read_json(response)

    def receive(
        self, path: str, query: Values | None = None, timeout_s: float = READ_TIMEOUT_S
    ) -> Iterator[bytes]:
        """Send a GET request and yield the chunks of the response as they arrive."""
        with self._request("GET", _with_query(path, query), None, timeout_s) as response:
            if response.status >= HTTPStatus.BAD_REQUEST:
                _read_json(response)  # raises the error
            while chunk := response.read1(CHUNK_BYTES):
                yield chunk

    @contextmanager
    def _request(
        self, method: str, path: str, body: Body, timeout_s: float, headers: Headers | None = None
    ) -> Iterator[http.client.HTTPResponse]:
        connection = _UnixConnection(self.path, timeout_s)
        try:
            yield _send(connection, method, path, body, headers or {})
        except TimeoutError as error:
            raise UnavailableError(f"{self.path}: no answer in {timeout_s:.0f} s") from error
        except OSError as error:
            detail = f"{self.path}: {error.strerror or error}{_hint(error)}"
            raise UnavailableError(detail) from error
        except http.client.HTTPException as error:
            raise UnavailableError(f"{self.path}: incomplete answer ({error!r})") from error
        finally:
            connection.close()


def path_segment(name: str) -> str:
    """Quote a name for use in a URL's path. Raises ConfigError if it is empty."""
    if not name:
        raise ConfigError("the name must not be empty")
    return quote(name, safe="")


def _with_query(path: str, query: Values | None) -> str:
    return f"{path}?{urlencode(query, doseq=True)}" if query else path


def _send(
    connection: _UnixConnection, method: str, path: str, body: Body, headers: Headers
) -> http.client.HTTPResponse:
    try:
        connection.request(method, path, body, headers)
    except (BrokenPipeError, ConnectionResetError):
        # The server may have rejected the request before reading all of it. Its response says why.
        with suppress(OSError, http.client.HTTPException):
            return connection.getresponse()
        raise
    return connection.getresponse()


def _hint(error: OSError) -> str:
    """Return the likely remedy for an error on the socket, as a suffix for the message."""
    match error:
        case FileNotFoundError() | ConnectionRefusedError():
            return " (no map server runs here; use --socket PATH for another socket)"
        case PermissionError():
            return " (run as root)"
        case _:
            return ""


def _read_json(response: http.client.HTTPResponse) -> Any:
    """Return the body of a successful response, or raise the error that the body describes."""
    try:
        body = json.loads(response.read(MAX_RESPONSE_BYTES))
    except ValueError as error:
        raise UnavailableError(f"the server answered {response.status} without JSON") from error
    if response.status < HTTPStatus.BAD_REQUEST:
        return body
    # The body has problem details (RFC 9457). For a batch, "position" is the rejected item's index.
    detail = body.get("detail") or f"the server answered {response.status}"
    problem = _ERRORS_BY_STATUS.get(response.status, WgmapError)(detail)
    problem.position = body.get("position")
    raise problem
