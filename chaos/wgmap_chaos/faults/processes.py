"""Kill, pause and resume processes by pid, and wait for the effect."""

import os
import signal
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from wgmap_chaos.lab import removal
from wgmap_chaos.lab.waiting import until_true


def send(pids: Iterable[int | None], number: signal.Signals) -> None:
    """Send a signal to each process that exists."""
    for pid in pids:
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def is_stopped(pid: int | None) -> bool:
    """Return whether all threads of a process are stopped; some may run well after the signal."""
    with suppress(OSError):  # A thread has just ended.
        threads = Path(f"/proc/{pid}/task").glob("*/stat")
        return {thread.read_text().rpartition(")")[2].split()[0] for thread in threads} == {"T"}
    return False


async def kill(pids: Sequence[int]) -> None:
    """Send SIGKILL to all processes at once, and wait until they are gone; raises LabError."""
    send(pids, signal.SIGKILL)
    await until_true(lambda: not any(map(removal.alive, pids)), "SIGKILL")


async def stop(pids: Sequence[int]) -> None:
    """Send SIGSTOP, and wait until the processes are stopped; raises LabError."""
    send(pids, signal.SIGSTOP)
    await until_true(lambda: all(map(is_stopped, pids)), "SIGSTOP")


async def resume(pids: Sequence[int]) -> None:
    """Send SIGCONT, and wait until the processes run; raises LabError."""
    send(pids, signal.SIGCONT)
    await until_true(lambda: not any(map(is_stopped, pids)), "SIGCONT")
