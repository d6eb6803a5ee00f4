"""How every program ends: what went wrong as one line, and an exit code."""

import os
import sys
from collections.abc import Callable

from wgmap.errors import ExitCode, WgmapError

INTERRUPTED = 130  # as a shell says it
# What `--help` of a program ends with.
EPILOG = (
    "Exit codes: 0 success; 1 failure; 2 invalid usage, input or configuration; 3 applied, but not"
    " confirmed by all servers; 74 disk or log failed; 130 interrupted."
)


def finish(name: str, work: Callable[[], int]) -> int:
    """Run the work of program ``name`` and return its exit code; no WgmapError leaves it."""
    try:
        return int(work())
    except WgmapError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return int(error.exit_code)
    except UnicodeEncodeError as error:  # an argument with bytes that are no text
        print(f"{name}: {error}", file=sys.stderr)
        return int(ExitCode.USAGE)
    except OSError as error:
        # Keep the interpreter from flushing once more what cannot be written.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):  # the reader has enough, as `head -1` and `grep -q`
            return int(ExitCode.OK)
        print(f"{name}: {error.strerror or error}", file=sys.stderr)
        return int(ExitCode.FAILED)
    except KeyboardInterrupt:
        return INTERRUPTED
