"""The launcher for a machine without systemd, such as a lab's. It sets no limits on resources."""

import os
import select
import signal
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from wgmap.errors import WgmapError
from wgmap.net.errors import named_errors
from wgmap_agent.shared_gateway.messages import worker_directory
from wgmap_agent.shared_gateway.placement import Worker

EXIT_TIMEOUT_S = 10.0  # after each signal
KILL_ROUNDS = 5  # A process may fork while the others are killed.
_START_TIME = 19  # the index among the fields after the name, in proc_pid_stat(5)


class ProcessLauncher:
    """A ``Launcher`` that keeps worker.pid and worker.log in the directory of each worker."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def start(self, worker: Worker) -> None:
        """Start a worker unless it runs."""
        if self.pid(worker) is None:
            with named_errors(f"start of the worker {worker.name}"):
                self._spawn(worker)

    def stop(self, worker: Worker) -> None:
        """End a worker's process, and wait for its exit."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            if pid := self.pid(worker):
                end_process(pid, number)
        self.pid(worker)  # This reaps it.

    def remove(self, worker: Worker) -> None:
        """End a worker's process. Its files go with its directory."""
        self.stop(worker)

    def remove_former(self, slots: Collection[int]) -> None:
        """Do nothing: only a supervisor would restart such programs."""

    def pid(self, worker: Worker) -> int | None:
        """Return the process ID of a worker, or None unless it runs."""
        with suppress(OSError, ValueError):
            pid, started_at = map(int, self._file(worker, "pid").read_text().split())
            if _start_time(pid) == started_at:
                return pid
        return None

    def log_file(self, worker: Worker) -> Path:
        """Return the file with the output of a worker and of its dnsmasqs."""
        return self._file(worker, "log")

    def _spawn(self, worker: Worker) -> None:
        argv = [sys.argv[0], "run-worker", worker.name, "--dir", str(self._directory)]
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        actions = [
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(self.log_file(worker)), flags, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        pid = os.posix_spawn(argv[0], argv, os.environ, file_actions=actions, setsid=True)
        self._file(worker, "pid").write_text(f"{pid} {_start_time(pid)}\n")

    def _file(self, worker: Worker, suffix: str) -> Path:
        return worker_directory(self._directory, worker.name) / f"worker.{suffix}"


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


def kill_members(namespaces: Iterable[Path]) -> None:
    """Kill the processes in some mounted network or user namespaces, and wait for their exit.

    A process counts by its main thread, so a worker is not in its tenants' network namespaces.
    Raises WgmapError if they do not end.
    """
    wanted = set(filter(None, map(_identify, namespaces)))
    for _ in range(KILL_ROUNDS):
        members = [
            int(process.name)
            for process in Path("/proc").glob("[0-9]*")
            # Our own main thread may be visiting such a namespace.
            if _is_member(process, wanted) and int(process.name) != os.getpid()
        ]
        if not members:
            return
        for pid in members:
            end_process(pid, signal.SIGKILL)
    raise WgmapError("the processes of removed tenants do not end")


def _is_member(process: Path, namespaces: Collection[tuple[int, int]]) -> bool:
    if _identify(process / "ns/net") in namespaces:
        return True
    if _identify(process / "ns/user") not in namespaces:
        return False
    # A zombie keeps its user namespace. It still needs killing if other threads of it run.
    with suppress(OSError):
        return any(_identify(thread / "ns/net") for thread in (process / "task").iterdir())
    return False


def _identify(namespace: Path) -> tuple[int, int] | None:
    with suppress(OSError):
        status = namespace.stat()
        return status.st_dev, status.st_ino
    return None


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
