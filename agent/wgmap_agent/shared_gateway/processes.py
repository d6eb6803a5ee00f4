"""The launcher for a machine without systemd, such as a lab's. It sets no limits on resources."""

import os
import select
import signal
import sys
from contextlib import suppress
from pathlib import Path

from wgmap.net.errors import named_errors
from wgmap_agent.shared_gateway.launcher import PROGRAMS

EXIT_TIMEOUT_S = 10.0  # after each signal
_START_TIME = 19  # the index among the fields after the name, in proc_pid_stat(5)


class ProcessLauncher:
    """A ``Launcher`` that keeps PROGRAM.pid and PROGRAM.log in the directory of each slot."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def running(self) -> set[int]:
        """Return the slots whose programs both run."""
        slots = {int(path.parent.name) for path in self._directory.glob("*/agent.pid")}
        return {slot for slot in slots if all(self.pid(slot, program) for program in PROGRAMS)}

    def start(self, slot: int) -> None:
        """Start those programs of a slot that do not run."""
        for program in PROGRAMS:
            if self.pid(slot, program) is None:
                with named_errors(f"start of the {program}"):
                    self._spawn(slot, program)

    def restart(self, slot: int) -> None:
        """Restart a slot's agent and resolver."""
        self.stop(slot)
        self.start(slot)

    def stop(self, slot: int) -> None:
        """Stop a slot's agent and resolver, and wait for their exit."""
        for program in PROGRAMS:
            for number in (signal.SIGTERM, signal.SIGKILL):
                if pid := self.pid(slot, program):
                    end_process(pid, number)

    def pid(self, slot: int, program: str) -> int | None:
        """Return the process ID of a program, or None unless it runs."""
        with suppress(OSError, ValueError):
            pid, started_at = map(int, self._file(slot, program, "pid").read_text().split())
            if _start_time(pid) == started_at:
                return pid
        return None

    def _spawn(self, slot: int, program: str) -> None:
        argv = [sys.argv[0], "run-tenant", str(slot), program, "--dir", str(self._directory)]
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        actions = [
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(self._file(slot, program, "log")), flags, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        pid = os.posix_spawn(argv[0], argv, os.environ, file_actions=actions, setsid=True)
        self._file(slot, program, "pid").write_text(f"{pid} {_start_time(pid)}\n")

    def _file(self, slot: int, program: str, suffix: str) -> Path:
        return self._directory / str(slot) / f"{program}.{suffix}"


def end_process(pid: int, number: signal.Signals) -> None:
    """Send a signal, and wait up to EXIT_TIMEOUT_S for the exit of the process."""
    with suppress(ProcessLookupError):
        descriptor = os.pidfd_open(pid)
        try:
            signal.pidfd_send_signal(descriptor, number)
            exits = select.poll()
            exits.register(descriptor, select.POLLIN)
            exits.poll(EXIT_TIMEOUT_S * 1000)
        finally:
            os.close(descriptor)


def _start_time(pid: int) -> int | None:
    """Return a process's start time, which reveals a reused PID. For a zombie, return None.

    A zombie that is our own child is also reaped.
    """
    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    if fields[0] != b"Z":
        return int(fields[_START_TIME])
    with suppress(ChildProcessError):  # An earlier supervisor has started it.
        os.waitpid(pid, os.WNOHANG)
    return None
