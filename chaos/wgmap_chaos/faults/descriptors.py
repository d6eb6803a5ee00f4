"""Exhaustion of a server's file descriptors."""

import asyncio
import resource
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import (
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from pathlib import Path

from wgmap_chaos.faults import victims
from wgmap_chaos.faults.fault import FaultType, against
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import until

SPARE = 2  # descriptors that a process may still open
REQUEST_TIMEOUT_S = 0.5
_LOWEST_FREE = 1  # RLIMIT_NOFILE is the highest descriptor number plus one


@asynccontextmanager
async def few_descriptors(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Lower the descriptor limit of a server's processes, and use up the remainder.

    The fault is active once the admin socket stops serving new connections.
    """
    path = lab.server(name).admin_socket
    pids = lab.pids(name, ("replica", "responder", "admin"))
    with ExitStack() as connections:
        with limited(pids, SPARE):

            async def refuses() -> bool:
                return not await asyncio.to_thread(_is_served, path, connections)

            await until(refuses, f"{name} has no descriptors left")
            # A replica that cannot open a snapshot exits, and its supervisor starts another.
            yield Effect((name,), ("replica",), down=(name,))
        connections.close()
        await until(lambda: _answers(lab, name), f"{name} has descriptors again")


@contextmanager
def limited(pids: list[int], spare: int) -> Iterator[None]:
    """Let each process open only ``spare`` more files during the block."""
    before = {pid: resource.prlimit(pid, resource.RLIMIT_NOFILE) for pid in pids}
    try:
        for pid, (_, hard) in before.items():
            # psutil reports only the number of descriptors, not the highest one.
            highest = max(int(entry.name) for entry in Path(f"/proc/{pid}/fd").iterdir())
            limit = highest + _LOWEST_FREE + spare
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, hard))
        yield
    finally:
        for pid, limits in before.items():
            with suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


def _is_served(path: Path, connections: ExitStack) -> bool:
    """Send a request and return whether a response came; the connection stays open."""
    connection = connections.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
    connection.settimeout(REQUEST_TIMEOUT_S)
    try:
        connection.connect(str(path))
        connection.send(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return bool(connection.recv(1))
    except OSError:
        return False


async def _answers(lab: Lab, name: str) -> bool:
    return await lab.get(name, "/v1/status") is not None


KINDS = (
    FaultType(
        "few descriptors", "servers", against(victims.any_server, few_descriptors), servers=1
    ),
)
