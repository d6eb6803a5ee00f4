"""Run external programs: commands to completion, daemons in the background."""

import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.waiting import time_scale

TIMEOUT_S = 120.0  # It only ends a program that is stuck.
TAIL_LINES = 15
_TAIL_BYTES = 8192


def program(name: str) -> str:
    """Return the path of one of wgmap's programs, in the directory of this interpreter."""
    return str(Path(sys.executable).parent / name)


def inside(netns: str, argv: Sequence[str]) -> list[str]:
    """Return the command line that runs ``argv`` in a namespace, by exec and so with one pid."""
    return ["ip", "netns", "exec", netns, *argv]


def run(
    argv: Sequence[str],
    *,
    text: str = "",
    timeout_s: float = TIMEOUT_S,
    keep: tuple[int, ...] = (),
    check: bool = True,
) -> str:
    """Run a program with ``text`` as its input, and return its output.

    It inherits the descriptors in ``keep``. If the lab's lock is among them, the lab stays locked
    until the program exits, even if we are killed. Raises LabError on a timeout and, with
    ``check``, on a non-zero exit code.
    """
    command = shlex.join(argv)
    try:
        result = subprocess.run(
            argv,
            input=text,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_s * time_scale(),
            check=False,
            pass_fds=keep,
        )
    except OSError as error:
        raise LabError(f"{command}: {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        raise LabError(f"{command}: no end after {error.timeout:.0f} s") from error
    if check and result.returncode:
        output = (result.stderr.strip() or result.stdout.strip())[-_TAIL_BYTES:]
        raise LabError(f"{command}: exit code {result.returncode}\n{output}")
    return result.stdout


class _Detached(subprocess.Popen[bytes]):
    def __del__(self) -> None:
        """Omit the warning that the process still runs: a daemon is meant to outlive its handle."""


class Daemon:
    """A background process that outlives this one."""

    def __init__(
        self, argv: Sequence[str], log: Path, environment: Mapping[str, str] = os.environ
    ) -> None:
        """Start it in a session of its own, its output appended to ``log``; raises LabError."""
        try:
            with log.open("ab") as output:
                self._process = _Detached(
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    env=environment,
                    start_new_session=True,
                )
        except OSError as error:
            raise LabError(f"{shlex.join(argv)}: {error.strerror}") from error
        self.pid = self._process.pid

    def exit_code(self) -> int | None:
        """Return the exit code (negative for a signal), or None while it runs."""
        return self._process.poll()


def tail(log: Path) -> str:
    """Return the end of a log file, indented, for an error message."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, file.seek(0, 2) - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError as error:
        return f"  ({log}: {error.strerror})"
    if not lines:
        return f"  ({log} is empty)"
    return "\n".join([f"  {log}:", *(f"  | {line}" for line in lines[-TAIL_LINES:])])
