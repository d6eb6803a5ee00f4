"""What a process of a server tells its supervisor: that it lives, and that it is ready.

A process that hangs is worse than one that died: it keeps its socket and answers nobody. So one
that is silent for long is killed and started again, the others untouched.

``python -m wgmap_cluster.watchdog PID MODULE ARGUMENTS...`` runs a module that the kernel
kills when its supervisor ``PID`` dies: none is left that answers or holds the log.
"""

import asyncio
import contextlib
import ctypes
import os
import runpy
import signal
import sys
from typing import NoReturn

PIPE_VARIABLE = "WGMAP_LIFE_FD"  # the pipe to the supervisor
INTERVAL_S = 1.0
ALIVE, READY = b"+", b"1"
_PR_SET_PDEATHSIG = 1  # prctl(2)


def notify(sign: bytes) -> None:
    """Write a sign into the pipe; nothing happens where there is no supervisor."""
    if (pipe := os.environ.get(PIPE_VARIABLE)) is None:
        return
    try:
        with contextlib.suppress(BlockingIOError):  # it is full: the supervisor hangs
            os.write(int(pipe), sign)
    except BrokenPipeError:
        # The supervisor died before the kernel was to kill this process with it.
        os._exit(1)


async def heartbeat() -> NoReturn:
    """Give a sign of life every second, from the event loop that is to be watched."""
    while True:
        notify(ALIVE)
        await asyncio.sleep(INTERVAL_S)


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(sys.argv.pop(1)):
        sys.exit("the supervisor died before this process was to end with it")
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
