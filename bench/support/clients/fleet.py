"""All simulated clients behind one UDP socket, and the workloads that benchmarks run on them."""

import asyncio
import socket
from collections import deque
from collections.abc import Sequence
from itertools import cycle

from bench.support.clients.client import Change, Client
from bench.support.clients.data_plane import DataPlane
from wgmap.clock import now
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.crowd.members import PORT, Member
from wgmap_chaos.crowd.shared_socket import SharedSocket
from wgmap_chaos.lab.namespace import socket_in

JOIN_WINDOW = 64
TIMEOUT_S = 600.0


class Fleet:
    """The clients, and their socket."""

    def __init__(self, netns: str, servers: Sequence[ServerEndpoint]) -> None:
        """Open the socket in a namespace to which all members' underlay addresses are local."""
        self.clients: list[Client] = []
        self._servers = servers
        self._server_names = {server.endpoint: server.name for server in servers}
        self._by_address: dict[bytes, Client] = {}
        self._send = SharedSocket(socket_in(netns, socket.AF_INET), PORT, self._on_datagram).send
        self._data_plane = DataPlane(self._send)

    async def add(self, count: int) -> None:
        """Create the next members' clients, and register each. Raises TimeoutError."""
        window = asyncio.Semaphore(JOIN_WINDOW)

        async def register(client: Client) -> None:
            async with window:
                await client.register(client.preferred)

        first = len(self.clients)
        for number in range(first, first + count):
            client = Client(Member(number), self._servers, self._send, self._data_plane.on_contact)
            self.clients.append(client)
            for address in client.member.underlay:
                self._by_address[address.packed] = client
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*map(register, self.clients[first:]))

    async def keep_registering(
        self, server: str | None, change: Change, window: int, seconds: float
    ) -> tuple[list[float], float]:
        """Let the clients register in turns, with up to ``window`` registrations in flight.

        Without a ``server``, they use all servers at once.

        Returns the latencies in ms and the rate per second. Raises TimeoutError.
        """
        free = deque(self.clients)
        latencies: list[float] = []
        servers = cycle([server] if server else self.clients[0].tunnels)
        started_at = now()

        async def work() -> None:
            while (sent_at := now()) < started_at + seconds:
                client = free.popleft()
                await client.register(next(servers), change)
                latencies.append(1e3 * (now() - sent_at))
                free.append(client)

        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(work() for _ in range(min(window, len(free)))))
        return latencies, len(latencies) / (now() - started_at)

    def _on_datagram(self, destination: bytes, data: bytes, source: tuple[str, int]) -> None:
        client = self._by_address.get(destination)
        if client is None:
            return
        if server := self._server_names.get(source):
            client.on_datagram(server, data)
        else:
            self._data_plane.on_datagram(client.member, destination, data, source)
