"""The error raised when the kernel refuses a network operation."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from wgmap.errors import WgmapError


class NetworkError(WgmapError):
    """An operation on a link, address, route or socket failed; ``errno`` is the kernel's code."""

    def __init__(self, operation: str, code: int) -> None:
        self.errno = code
        name = errno.errorcode.get(code, str(code))
        super().__init__(f"{operation}: {os.strerror(code)} ({name})")


@contextmanager
def named_errors(operation: str) -> Iterator[None]:
    """Convert an OSError into a NetworkError that also names the failed operation."""
    try:
        yield
    except OSError as error:
        raise NetworkError(operation, error.errno or errno.EIO) from error


class suppress_errno:  # noqa: N801  # like contextlib.suppress
    """A context manager that suppresses a NetworkError with the given errno."""

    def __init__(self, code: int) -> None:
        self._code = code

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: object, _traceback: object) -> bool:
        return isinstance(error, NetworkError) and error.errno == self._code
