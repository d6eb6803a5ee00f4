"""The exception hierarchy of wgmap, with the exit code and HTTP status of each error."""

from enum import IntEnum
from typing import TypeVar

Error = TypeVar("Error", bound=Exception)


class ExitCode(IntEnum):
    """Exit codes of every program."""

    OK = 0
    FAILED = 1  # failed or not found
    USAGE = 2  # usage or configuration
    UNCONFIRMED = 3  # done, but not yet confirmed by all servers
    LOG_FAILED = 74  # a server's disk or log failed, and a restart will not help (EX_IOERR)


class WgmapError(Exception):
    """Base class of errors that are shown to the user as one line, without a traceback."""

    exit_code = ExitCode.FAILED
    http_status = 500
    has_lines = False  # True prints the message as it is, so no part of it may be a server's text.
    position: int | None = None  # in a request with several items: the index of the invalid one


class ConfigError(WgmapError):
    """A configuration file, key file or command line is invalid. The message says where and why."""

    exit_code = ExitCode.USAGE
    http_status = 400


class TooLargeError(ConfigError):
    """The body of a request is over its limit."""

    http_status = 413


class DiskError(WgmapError):
    """A file could not be written, because its disk is full or has failed."""

    exit_code = ExitCode.LOG_FAILED


class ForbiddenError(WgmapError):
    """The caller's token does not allow the request."""

    http_status = 403


class NotFoundError(WgmapError):
    """The requested object does not exist."""

    http_status = 404


class ConflictError(WgmapError):
    """The request conflicts with the current state, such as a taken name or prefix."""

    http_status = 409


class LimitError(ConflictError):
    """The request would exceed a configured limit, which an operator can raise."""


class ChangedError(ConflictError):
    """The object changed since it was read; read it again and retry."""

    http_status = 412


class GoneError(WgmapError):
    """The events after the requested position are no longer stored; the client must list again."""

    http_status = 410


class TooFastError(WgmapError):
    """The caller has exceeded a rate limit. The request may succeed after ``retry_after_s``."""

    http_status = 429

    def __init__(self, reason: str, retry_after_s: int) -> None:
        super().__init__(f"not done: {reason}; try again in {retry_after_s} s")
        self.retry_after_s = retry_after_s


class UnavailableError(WgmapError):
    """There is no quorum, or a timeout expired. The same request may succeed later."""

    http_status = 503


def first_error(group: BaseExceptionGroup[Error]) -> Error:
    """Return the first exception in an exception group, however deeply it is nested."""
    error = group.exceptions[0]
    return first_error(error) if isinstance(error, BaseExceptionGroup) else error


def describe_os_error(error: OSError) -> str:
    """Return an error of the operating system with the files or the program that it concerns.

    An example is "setsid: No such file or directory".
    """
    files = " -> ".join(str(name) for name in (error.filename, error.filename2) if name)
    reason = error.strerror or str(error)
    return f"{files}: {reason}" if files else reason
