"""Turns the errors of a program into a one-line message and an exit code."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Timer

from wgmap.errors import ExitCode, WgmapError, describe_os_error
from wgmap.text import one_line

INTERRUPTED = 130  # 128 + SIGINT, as shells report it
REINTERRUPT_S = 0.05
EPILOG = (
    "Exit codes: 0 success; 1 failure; 2 invalid usage, input or configuration; 3 applied, but not"
    " confirmed by all servers; 74 disk or log failed; 130 interrupted."
)


def finish(name: str, work: Callable[[], int]) -> int:
    """Call ``work`` and return its exit code, or report its error under the program's ``name``."""
    try:
        with _reliable_interrupts():
            return int(work())
    except WgmapError as error:
        _discard_unwritable_output()
        print(f"{name}: {error if error.has_lines else one_line(str(error))}", file=sys.stderr)
        return int(error.exit_code)
    except UnicodeEncodeError as error:  # An argument was not valid UTF-8.
        print(f"{name}: {error}", file=sys.stderr)
        return int(ExitCode.USAGE)
    except OSError as error:
        _discard_unwritable_output()
        if isinstance(error, BrokenPipeError):  # Readers such as `head -1` close the pipe early.
            return int(ExitCode.OK)
        print(f"{name}: {one_line(describe_os_error(error))}", file=sys.stderr)
        return int(ExitCode.FAILED)
    except KeyboardInterrupt:
        return INTERRUPTED


def _discard_unwritable_output() -> None:
    """Keep the interpreter's last flush from failing again, which would set the exit code 120."""
    try:
        print(end="", flush=True)  # Unlike sys.stdout.flush, this also works without an output.
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


@contextmanager
def _reliable_interrupts() -> Iterator[None]:
    """Raise a Ctrl-C again if Python has discarded its KeyboardInterrupt.

    An exception cannot leave a finalizer or a weak reference's callback, and every import runs one.
    """
    report = sys.unraisablehook

    def on_unraisable(unraisable: "sys.UnraisableHookArgs") -> None:
        if unraisable.exc_type is not KeyboardInterrupt:
            report(unraisable)
            return
        # A signal that is sent at once would be raised in this hook, and discarded again.
        Timer(REINTERRUPT_S, os.kill, (os.getpid(), signal.SIGINT)).start()

    sys.unraisablehook = on_unraisable
    try:
        yield
    finally:
        sys.unraisablehook = report
