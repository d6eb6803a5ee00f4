"""Structured logging: one event per line, as ``EVENT key=value ...``.

Under journald a line starts with its priority (``<6>``) and has no time, because the journal adds
one. Elsewhere it starts with the local time. Private keys and raw bytes are never logged: for any
``bytes`` other than a public key, only the length is written.

In a process that serves several tenants, each thread names its ``Source``. Its lines then end with
``tenant=NAME``, and count against that tenant's quota.
"""

import json
import logging
import os
import re
import sys
import threading
from contextlib import suppress
from typing import Any, TextIO

from wgmap.clock import now
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.wg.keys import PublicKey

VERBOSE_VARIABLE = "WGMAP_VERBOSE"  # "1" in the environment has the effect of --verbose
MAX_VALUE = 400  # characters; a longer value loses its middle
_UNQUOTED = re.compile(r"[A-Za-z0-9_.:/@%+,\[\]<>=-]+")
_PRIORITIES = ((logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6), (0, 7))
SOURCE_RATE = Rate(per_s=200 / 60, burst=200)  # lines of one ``Source``
_thread = threading.local()  # Its attribute ``source`` is the thread's ``Source``, if it has one.


class Source:
    """The tenant for which some threads work, with its quota of log lines.

    Without the quota, a tenant could use up the journal's rate limit for the whole process.
    """

    def __init__(self, tenant: str) -> None:
        self._tenant = tenant
        self._limit = RateLimiter(SOURCE_RATE)
        self._suppressed = 0

    def attach(self) -> None:
        """Count the calling thread's lines as this tenant's from now on."""
        _thread.source = self

    def label_line(self) -> str | None:
        """Count a line, and return the text to append to it; None if it exceeds the quota."""
        if not self._limit.allows(None, now()):
            self._suppressed += 1
            return None
        values: dict[str, Any] = {"tenant": self._tenant}
        if self._suppressed:
            values["suppressed_lines"] = self._suppressed
            self._suppressed = 0
        return render("", values)


def _label(record: logging.LogRecord) -> bool:
    """Give a record the label of the thread's source, and return whether it may be written."""
    source: Source | None = getattr(_thread, "source", None)
    label = source.label_line() if source else ""
    record.label = label
    return label is not None


def setup(
    program: str, *, verbose: bool = False, stream: TextIO | None = None, max_bytes: int = 0
) -> None:
    """Send this process's log to ``stream`` (default: stderr), with ``program`` in each line.

    With ``max_bytes``, a stream that is a file is emptied when it reaches that size.
    """
    out = stream if stream is not None else sys.stderr
    handler = logging.StreamHandler(out)
    handler.setFormatter(_Formatter(program, journal="JOURNAL_STREAM" in os.environ))
    handler.addFilter(_label)
    if max_bytes and out.seekable():
        handler.addFilter(lambda _: _truncate_if_full(out, max_bytes))
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(logging.WARNING)  # libraries
    debug = verbose or os.environ.get(VERBOSE_VARIABLE) == "1"
    logging.getLogger("wgmap").setLevel(logging.DEBUG if debug else logging.INFO)


def child_environment() -> dict[str, str]:
    """Return the environment variables that give a child process this process's log level."""
    debug = logging.getLogger("wgmap").isEnabledFor(logging.DEBUG)
    return {VERBOSE_VARIABLE: "1"} if debug else {}


def _truncate_if_full(file: TextIO, max_bytes: int) -> bool:
    # Rotating by name is unsafe: root would open a path in a directory that another user owns.
    with suppress(OSError):
        if file.tell() >= max_bytes:
            file.seek(0)
            file.truncate()
    return True


class Logger:
    """The logger of one component. Keyword arguments become ``key=value`` in the order given."""

    __slots__ = ("_logger",)

    def __init__(self, component: str) -> None:
        """Name the component, as in ``Logger("replica.feed")``."""
        self._logger = logging.getLogger(f"wgmap.{component}")

    def debug(self, event: str, /, **values: Any) -> None:
        """Log a detail for developers."""
        self._emit(logging.DEBUG, event, values)

    def info(self, event: str, /, **values: Any) -> None:
        """Log a normal but infrequent event."""
        self._emit(logging.INFO, event, values)

    def warning(self, event: str, /, **values: Any) -> None:
        """Log an event that an operator may want to investigate."""
        self._emit(logging.WARNING, event, values)

    def error(self, event: str, /, **values: Any) -> None:
        """Log an event that an operator must investigate."""
        self._emit(logging.ERROR, event, values)

    def _emit(self, level: int, event: str, values: dict[str, Any]) -> None:
        if self._logger.isEnabledFor(level):
            self._logger.log(level, "%s", render(event, values))


def render(event: str, values: dict[str, Any]) -> str:
    """Format an event and its values as one line."""
    pairs = (f"{key}={_format_value(value)}" for key, value in values.items())
    return " ".join([_one_line(event), *pairs])


def _one_line(text: str) -> str:
    return text if text.isprintable() else json.dumps(text)[1:-1]


def _format_value(value: Any) -> str:
    if isinstance(value, bytes | bytearray) and not isinstance(value, PublicKey):
        return f"<{len(value)}-bytes>"
    if isinstance(value, float):
        return f"{value:.6g}"
    text = str(value)
    if len(text) > MAX_VALUE:
        # The end stays, because a traceback or a chain of errors has its cause there.
        text = f"{text[: MAX_VALUE // 4]}...{text[-MAX_VALUE * 3 // 4 :]}"
    return text if _UNQUOTED.fullmatch(text) else json.dumps(text)


class _Formatter(logging.Formatter):
    def __init__(self, program: str, *, journal: bool) -> None:
        super().__init__(datefmt="%Y-%m-%dT%H:%M:%S")
        self._program = program
        self._journal = journal

    def format(self, record: logging.LogRecord) -> str:
        text = record.getMessage()
        if record.exc_info:
            text += " " + _format_value(self.formatException(record.exc_info))
        line = (
            f"{record.name.removeprefix('wgmap.')}: {_one_line(text)}{getattr(record, 'label', '')}"
        )
        if self._journal:
            priority = next(number for level, number in _PRIORITIES if record.levelno >= level)
            return f"<{priority}>{line}"
        stamp = f"{self.formatTime(record, self.datefmt)}.{int(record.msecs):03d}"
        return f"{stamp} {self._program}[{record.process}] {record.levelname.lower()} {line}"
