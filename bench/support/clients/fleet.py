"""All simulated clients behind one UDP socket, and the workloads that benchmarks run on them."""

import asyncio
import random
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from bench.support.clients.client import Change, Client
from bench.support.clients.data_plane import DataPlane
from bench.support.clients.members import PORT, Member
from wgmap.clock import now
from wgmap_agent.core.settings import Settings
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads.tunnel import ServerEndpoint

IP_PKTINFO = 8  # linux/in.h
SO_RCVBUFFORCE = 33  # asm-generic/socket.h
PACKET_INFO = struct.Struct("@i4s4s")  # in_pktinfo: interface, source to use, destination
RECEIVE_BUFFER_BYTES = 32 << 20
HEADER_BYTES = 20 + 8  # IPv4 and UDP
MAX_BATCH = 256  # datagrams read before other tasks get their turn
JOIN_WINDOW = 64
TIMEOUT_S = 600.0


class Fleet:
    """The clients. Each datagram's source address is chosen when it is sent (IP_PKTINFO)."""

    def __init__(self, netns: str, servers: Sequence[ServerEndpoint]) -> None:
        """Open the socket in a namespace to which all members' underlay addresses are local."""
        self.clients: list[Client] = []
        self._servers = servers
        self._server_names = {server.endpoint: server.name for server in servers}
        self._by_address: dict[bytes, Client] = {}
        self._data_plane = DataPlane(self._send)
        self._idle_count = 0  # the number of clients whose timers run
        self._received_bytes = 0
        self._rng = random.Random(1)
        self._loop = asyncio.get_running_loop()
        self._socket = socket_in(netns, socket.AF_INET)
        self._socket.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
        self._socket.bind(("0.0.0.0", PORT))
        self._loop.add_reader(self._socket, self._on_readable)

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

    async def start_idling(self) -> None:
        """Let all clients send renewals and keepalives from now on, as often as agents do."""
        settings = Settings()
        mean_renew_s = 0.9 * settings.renew_s  # An agent renews up to 20 % early, at random.
        for client in self.clients[self._idle_count :]:
            self._repeat(mean_renew_s, partial(client.renew, client.preferred))
            for tunnel in client.tunnels.values():
                self._repeat(settings.keepalive_s, tunnel.keep_alive)
        self._idle_count = len(self.clients)

    async def keep_registering(
        self, server: str, change: Change, window: int, seconds: float
    ) -> tuple[list[float], float]:
        """Let the clients register in turns, with up to ``window`` registrations in flight.

        Returns the latencies in ms and the rate per second. Raises TimeoutError.
        """
        free = deque(self.clients)
        latencies: list[float] = []
        started_at = now()

        async def work() -> None:
            while (sent_at := now()) < started_at + seconds:
                client = free.popleft()
                await client.register(server, change)
                latencies.append(1e3 * (now() - sent_at))
                free.append(client)

        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(work() for _ in range(min(window, len(free)))))
        return latencies, len(latencies) / (now() - started_at)

    async def count_received_bytes(self, seconds: float) -> int:
        """Wait, and return the bytes that arrived meanwhile, including IP and UDP headers."""
        before = self._received_bytes
        await asyncio.sleep(seconds)
        return self._received_bytes - before

    def _repeat(self, period_s: float, action: Callable[[], None]) -> None:
        """Call a function periodically from a random moment, so that the load is even."""

        def on_timer() -> None:
            action()
            self._loop.call_later(period_s, on_timer)

        self._loop.call_later(self._rng.uniform(0, period_s), on_timer)

    def _send(self, source: bytes, data: bytes, destination: tuple[str, int]) -> None:
        packet_info = (socket.IPPROTO_IP, IP_PKTINFO, PACKET_INFO.pack(0, source, bytes(4)))
        with suppress(OSError):  # It is the same as a loss on the network.
            self._socket.sendmsg([data], [packet_info], 0, destination)

    def _on_readable(self) -> None:
        for _ in range(MAX_BATCH):
            try:
                data, [(_, _, packet_info)], _, source = self._socket.recvmsg(2048, 64)
            except BlockingIOError:
                return
            self._received_bytes += len(data) + HEADER_BYTES
            _, _, destination = PACKET_INFO.unpack(packet_info)
            client = self._by_address.get(destination)
            if client is None:
                continue
            if server := self._server_names.get(source):
                client.on_datagram(server, data)
            else:
                self._data_plane.on_datagram(client.member, destination, data, source)
