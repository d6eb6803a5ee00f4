"""End processes from plain code. Each function returns when the processes are gone.

Coroutines use ``wgmap_chaos.faults.processes``, and ``support.netns.paused`` pauses a process.
"""

import signal
from collections.abc import Iterable, Sequence

from support.waiting import wait_until
from wgmap_chaos.faults import processes
from wgmap_chaos.lab.removal import alive


def kill(*pids: int | None) -> None:
    """Send SIGKILL to processes, in this order. Asserts that all of them were running."""
    _end(pids, signal.SIGKILL)


def terminate(*pids: int | None) -> None:
    """Send SIGTERM to processes. Asserts that all of them were running."""
    _end(pids, signal.SIGTERM)


def kill_remaining(pids: Iterable[int | None]) -> None:
    """Send SIGKILL to those of the processes that still run."""
    _send_and_wait(list(filter(None, pids)), signal.SIGKILL)


def _end(pids: Sequence[int | None], number: signal.Signals) -> None:
    assert pids, "there is no process to end"
    running = [pid for pid in pids if pid is not None and alive(pid)]
    assert running == list(pids), f"of the processes {pids}, only {running} run"
    _send_and_wait(running, number)


def _send_and_wait(pids: Sequence[int], number: signal.Signals) -> None:
    processes.send(pids, number)
    wait_until(lambda: not any(map(alive, pids)), f"the end of {pids} after {number.name}")
