"""One member of an etcd cluster: its addresses, its files and its process."""

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from wgmap_chaos.lab import removal, shell
from wgmap_chaos.lab.waiting import Deadline

KILL_S = 20.0


@dataclass(frozen=True, slots=True)
class Member:
    """A member; its pid is in a file, so that any process can control it."""

    name: str
    directory: Path
    log: Path
    endpoint: str  # HOST:PORT, for clients
    peer_url: str

    @property
    def data(self) -> Path:
        """The etcd member's data directory."""
        return self.directory / self.name

    @property
    def pid(self) -> int | None:
        """The pid of the etcd member, even if it is paused; None if it is not running."""
        with suppress(FileNotFoundError, psutil.Error):
            process = psutil.Process(int(self._pid_file.read_text()))
            arguments = process.cmdline()
            # The arguments tell a reused pid. There are none while `ip netns exec` becomes etcd.
            is_starting = not arguments and process.status() != psutil.STATUS_ZOMBIE
            if is_starting or str(self.data) in arguments:
                return process.pid
        return None

    def spawn(self, argv: Sequence[str]) -> None:
        """Start the etcd process, whose arguments must name the data directory; raises LabError."""
        daemon = shell.Daemon(argv, self.log)
        self._pid_file.write_text(str(daemon.pid))
        Deadline(KILL_S).wait(
            lambda: self.pid, lambda: f"{self.name} runs\n{shell.tail(self.log)}", poll_s=0.005
        )

    def kill(self) -> None:
        """Send SIGKILL, if it runs, and wait until its ports and files are free."""
        if (pid := self.pid) is None:
            return
        with suppress(psutil.NoSuchProcess):
            psutil.Process(pid).kill()
        Deadline(KILL_S, may_shrink=False).wait(
            lambda: not removal.alive(pid), lambda: f"the end of {self.name}", poll_s=0.005
        )
        with suppress(ChildProcessError):  # Another process has started it.
            os.waitpid(pid, os.WNOHANG)

    def freeze(self) -> None:
        """Pause the member with SIGSTOP: its connections stay open, but it does not answer."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the paused member with SIGCONT."""
        self._signal(signal.SIGCONT)

    @property
    def _pid_file(self) -> Path:
        return self.directory / f"{self.name}.pid"

    def _signal(self, number: signal.Signals) -> None:
        if (pid := self.pid) is not None:
            os.kill(pid, number)
