"""The errors of wgmap, and the exit codes and HTTP statuses that operators see."""

from enum import IntEnum
from typing import TypeVar

Error = TypeVar("Error", bound=Exception)


class ExitCode(IntEnum):
    """Exit codes of every program."""

    OK = 0
    FAILED = 1  # failed or not found
    USAGE = 2  # usage or configuration
    UNCONFIRMED = 3  # done, but not yet confirmed by all
    LOG_FAILED = 74  # a server's disk or log: another start finds the same (EX_IOERR)


class WgmapError(Exception):
    """Base of every error that is shown to people as one line."""

    exit_code = ExitCode.FAILED
    http_status = 500
    position: int | None = None  # which of several items is at fault, from 0


class ConfigError(WgmapError):
    """A configuration file, key file or command line is wrong; the text names which and why."""

    exit_code = ExitCode.USAGE
    http_status = 400


class NotFoundError(WgmapError):
    """What was asked for does not exist."""

    http_status = 404


class ConflictError(WgmapError):
    """The request contradicts what is there (a name taken, prefixes that overlap)."""

    http_status = 409


class LimitError(ConflictError):
    """A configured limit would be passed; an operator can raise it."""


class ChangedError(ConflictError):
    """The object changed since it was read; read it again and retry."""

    http_status = 412


class UnavailableError(WgmapError):
    """No quorum, no answer in time; the same request may succeed later."""

    http_status = 503


def first_error(group: BaseExceptionGroup[Error]) -> Error:
    """Return the first error of a group, however deeply it is nested."""
    error = group.exceptions[0]
    return first_error(error) if isinstance(error, BaseExceptionGroup) else error
