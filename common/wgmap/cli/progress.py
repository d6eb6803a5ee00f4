"""A progress line for commands that take longer than a second.

The line is drawn on standard error, and only if that is a terminal, so it never reaches a pipe, a
log or JSON output. It is erased before the command prints its result.
"""

import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread
from typing import Self, TextIO

QUIET_S = 1.0  # A command that ends sooner draws nothing.
REDRAW_S = 0.2


class Progress:
    """A context manager that shows ``PROGRAM: TEXT (SECONDS s)`` from a background thread."""

    def __init__(self, program: str) -> None:
        self._program = program
        self._describe: Callable[[], str] = lambda: "waiting"
        self._started_at = time.monotonic()
        self._stopped = Event()
        self._thread: Thread | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start drawing the progress line after QUIET_S, if standard error is a terminal."""
        stream: TextIO | None = sys.stderr  # None if the process was started with it closed
        if stream is not None and stream.isatty() and os.environ.get("TERM") != "dumb":
            self._stopped.clear()
            self._thread = Thread(target=self._draw, args=(stream,), name="progress", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Stop drawing and erase the line, so that other output can follow."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def say(self, text: str) -> None:
        """Set the text of the progress line."""
        self.watch(lambda: text)

    def count(self, done: int, total: int | None, unit: str) -> None:
        """Set the text to ``DONE of TOTAL UNIT``. ``total`` is None if it is unknown."""
        of_total = "" if total is None else f" of {total:,}"
        self.say(f"{done:,}{of_total} {unit}")

    def watch(self, describe: Callable[[], str]) -> None:
        """Take the progress text from a function, which is called for every redraw."""
        self._describe = describe

    def _draw(self, stream: TextIO) -> None:
        if self._stopped.wait(QUIET_S):
            return
        # Importing rich takes about 50 ms, which quick commands and scripts should not pay.
        from rich.console import Console  # noqa: PLC0415
        from rich.live import Live  # noqa: PLC0415
        from rich.text import Text  # noqa: PLC0415

        console = Console(file=stream, force_terminal=True)
        live = Live(
            console=console,
            transient=True,
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        # The command must continue if the terminal goes away.
        with suppress(OSError, ValueError), live:
            console.show_cursor()  # Live hides it, and could not restore it after a SIGTERM.
            while True:
                elapsed_s = time.monotonic() - self._started_at
                line = f"{self._program}: {self._describe()} ({elapsed_s:.0f} s)"
                live.update(Text(line, no_wrap=True, overflow="crop"), refresh=True)
                if self._stopped.wait(REDRAW_S):
                    return
