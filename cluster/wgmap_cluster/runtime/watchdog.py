"""The heartbeat and readiness pipe from a child process to the supervisor.

A process that hangs is worse than one that has died, because it keeps its sockets and answers
nobody. The supervisor therefore kills and restarts a child whose heartbeats stop, and leaves the
other children running (see ``supervisor.children``).

This module is also the launcher of those children::

    python -P -m wgmap_cluster.runtime.watchdog SUPERVISOR_PID MODULE ARGUMENTS...

It asks the kernel to kill the process when the supervisor dies, and then calls the module's
``main``. So no orphan keeps answering agents or holding the Raft log.
"""

import asyncio
import contextlib
import ctypes
import importlib
import os
import signal
import sys
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import NoReturn, TypeVar

from wgmap.clock import now
from wgmap.daemon import collector

PIPE_VARIABLE = "WGMAP_LIFE_FD"  # the environment variable with the pipe's file descriptor
HEARTBEAT_INTERVAL_S = 1.0
HEARTBEAT = b"+"
READY = b"1"
LOADING = b">"  # a heartbeat that also reports progress in loading a large state
T = TypeVar("T")
_PR_SET_PDEATHSIG = 1  # prctl(2)


def notify(message: bytes) -> None:
    """Send HEARTBEAT, LOADING or READY to the supervisor, if there is one."""
    if (pipe := os.environ.get(PIPE_VARIABLE)) is None:
        return
    try:
        with contextlib.suppress(BlockingIOError):  # The pipe is full if the supervisor hangs.
            os.write(int(pipe), message)
    except BrokenPipeError:
        # The supervisor died before the parent-death signal was set up.
        os._exit(1)


async def heartbeat() -> NoReturn:
    """Send a heartbeat every second. Run this on the event loop that should be watched."""
    while True:
        notify(HEARTBEAT)
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)


def report_loading(chunks: Iterable[T]) -> Iterator[T]:
    """Yield the chunks of a state, and send LOADING once a second while they are being consumed.

    The time to load a state grows with the cluster, so no fixed timeout fits it. Those who wait for
    a server count their timeouts from the last LOADING instead. A small state causes none.
    """
    reported_at = now()
    for chunk in chunks:
        yield chunk
        if now() - reported_at >= HEARTBEAT_INTERVAL_S:
            reported_at = now()
            notify(LOADING)


def _import_program(name: str) -> ModuleType:
    """Import the module that ``python -m NAME`` would run."""
    with collector.importing():
        module = importlib.import_module(name)
        is_package = hasattr(module, "__path__")
        return importlib.import_module(f"{name}.__main__") if is_package else module


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(sys.argv.pop(1)):
        sys.exit("the supervisor died while this process was starting")
    sys.exit(_import_program(sys.argv.pop(1)).main())
