"""A TCP connection between two agents' hosts, with both of its ends in this process."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.namespace import socket_in


@dataclass(frozen=True)
class Connection:
    """The two sockets of an open connection."""

    client: socket.socket
    server: socket.socket

    async def delivers(self, timeout_s: float) -> bool:
        """Send one byte to the server, and return whether it arrives in time."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(timeout_s):
                await loop.sock_sendall(self.client, b"x")
                return bool(await loop.sock_recv(self.server, 1))
        except OSError:  # This includes the timeout.
            return False


@asynccontextmanager
async def connected(source: AgentEntry, target: AgentEntry, port: int) -> AsyncIterator[Connection]:
    """Listen on a port of the target, and connect to it over IPv4. Raises OSError."""
    loop = asyncio.get_running_loop()
    address = str(target.eids[0]), port
    with (
        socket_in(target.netns, socket.AF_INET, socket.SOCK_STREAM) as listener,
        socket_in(source.netns, socket.AF_INET, socket.SOCK_STREAM) as client,
    ):
        listener.bind(address)
        listener.listen()
        await loop.sock_connect(client, address)
        server, _ = await loop.sock_accept(listener)
        with server:
            yield Connection(client, server)
