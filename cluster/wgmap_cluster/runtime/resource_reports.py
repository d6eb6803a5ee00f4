"""Tells the admin process the CPU time and memory of all processes of a server, for its metrics.

The admin process cannot measure the others itself. It has dropped its capabilities, and under the
unit's ``ProtectProc=invisible`` a process does not see those that have more. The supervisor sees
them all, so it sends a report in each datagram of a socket pair.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Mapping
from typing import NoReturn

import msgspec

from wgmap.daemon.metrics.resources import Resources, measure

INTERVAL_S = 1.0  # The age of a report is an error in each rate that Prometheus computes.
_MAX_REPORT_BYTES = 65536


def socket_pair() -> tuple[int, int]:
    """Return the non-blocking descriptors of the supervisor and of the admin process."""
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    return sender.detach(), receiver.detach()


async def send(descriptor: int, pids: Callable[[], Mapping[str, int | None]]) -> NoReturn:
    """Report on the processes that ``pids`` returns by name; None is one that does not run."""
    while True:
        report = {name: used for name, pid in pids().items() if pid and (used := measure(pid))}
        # The queue fills while the admin process restarts, or if it serves no metrics.
        with contextlib.suppress(OSError):
            os.write(descriptor, msgspec.msgpack.encode(report))
        await asyncio.sleep(INTERVAL_S)


class Receiver:
    """Keeps the supervisor's last report."""

    def __init__(self) -> None:
        self.by_process: dict[str, Resources] = {}  # empty until the first report

    async def run(self, descriptor: int) -> NoReturn:
        """Read reports from the admin process's end of ``socket_pair``, until cancelled."""
        loop = asyncio.get_running_loop()
        with socket.socket(fileno=descriptor) as receiver:
            receiver.setblocking(False)
            while True:
                report = await loop.sock_recv(receiver, _MAX_REPORT_BYTES)
                self.by_process = msgspec.msgpack.decode(report, type=dict[str, Resources])
