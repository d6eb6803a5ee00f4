"""HTTP over the admin socket, with the standard library alone: a command line must start fast."""

import http.client
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import urlencode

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

READ_S = 30.0
# A change waits for other servers: a revocation for twice the largest staleness bound, a new server
# for the whole log.
CHANGE_S = 150.0
PIECE = 64 * 1024
MAX_ANSWER = 1 << 30  # bytes; a hundred thousand peers or mappings are some 30 MB
_KINDS = (ConfigError, NotFoundError, ConflictError, ChangedError, UnavailableError)
_ERRORS: dict[int, type[WgmapError]] = {kind.http_status: kind for kind in _KINDS}
_ERRORS[HTTPStatus.REQUEST_ENTITY_TOO_LARGE] = ConfigError
Values: TypeAlias = Mapping[str, Any]
Headers: TypeAlias = dict[str, str]
Body: TypeAlias = bytes | Iterable[bytes] | None


class _Connection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = unix.connect(self._path, self.timeout)


class Client:
    """Sends requests to one server; all methods raise WgmapErrors."""

    def __init__(self, path: Path, progress: Progress | None = None) -> None:
        """``path``: its admin socket; ``progress``: where to say what is waited for."""
        self.path = path
        self.progress = progress or Progress("wgmap")
        self.progress.say(f"waiting for the server at {path}")

    def get(self, path: str, query: Values | None = None, timeout_s: float = READ_S) -> Any:
        """Return the JSON value at ``path``."""
        with self._response("GET", _with(path, query), None, timeout_s) as response:
            return _answer(response)

    def change(
        self, method: str, path: str, body: Values | Iterable[bytes] = (), revision: object = ""
    ) -> Any:
        """Send a JSON object, or bytes in pieces, and return the JSON answer.

        With ``revision`` nothing is done unless the ETag of what is at ``path`` is still that.
        """
        data = json.dumps(body).encode() if isinstance(body, Mapping) else body or None
        headers = {"If-Match": f'"{revision}"'} if revision != "" else {}
        with self._response(method, path, data, CHANGE_S, headers) as response:
            return _answer(response)

    def receive(
        self, path: str, query: Values | None = None, timeout_s: float = READ_S
    ) -> Iterator[bytes]:
        """Yield what is at ``path`` as it comes."""
        with self._response("GET", _with(path, query), None, timeout_s) as response:
            if response.status >= HTTPStatus.BAD_REQUEST:
                _answer(response)
            while piece := response.read1(PIECE):
                yield piece

    @contextmanager
    def _response(
        self, method: str, path: str, body: Body, timeout_s: float, headers: Headers | None = None
    ) -> Iterator[http.client.HTTPResponse]:
        connection = _Connection(self.path, timeout_s)
        try:
            yield _ask(connection, method, path, body, headers or {})
        except TimeoutError as error:
            raise UnavailableError(f"{self.path}: no answer in {timeout_s:.0f} s") from error
        except OSError as error:
            detail = f"{self.path}: {error.strerror or error}{_hint(error)}"
            raise UnavailableError(detail) from error
        except http.client.HTTPException as error:
            raise UnavailableError(f"{self.path}: incomplete answer ({error!r})") from error
        finally:
            connection.close()


def _with(path: str, query: Values | None) -> str:
    return f"{path}?{urlencode(query)}" if query else path


def _ask(
    connection: _Connection, method: str, path: str, body: Body, headers: Headers
) -> http.client.HTTPResponse:
    try:
        connection.request(method, path, body, headers)
    except (BrokenPipeError, ConnectionResetError):
        # The server may have refused before it had read all, and answered why.
        with suppress(OSError, http.client.HTTPException):
            return connection.getresponse()
        raise
    return connection.getresponse()


def _hint(error: OSError) -> str:
    """Say what is likely to be wrong where the socket cannot be opened."""
    match error:
        case FileNotFoundError() | ConnectionRefusedError():
            return " (no map server runs here; use --socket PATH for another socket)"
        case PermissionError():
            return " (run as root)"
        case _:
            return ""


def _answer(response: http.client.HTTPResponse) -> Any:
    try:
        value = json.loads(response.read(MAX_ANSWER))
    except ValueError as error:
        raise UnavailableError(f"the server answered {response.status} without JSON") from error
    if response.status < HTTPStatus.BAD_REQUEST:
        return value
    # A problem (RFC 9457) says what went wrong, and with which item of several.
    detail = value.get("detail") or f"the server answered {response.status}"
    problem = _ERRORS.get(response.status, WgmapError)(detail)
    problem.position = value.get("position")
    raise problem
