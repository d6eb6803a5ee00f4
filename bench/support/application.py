"""An application on an agent's host that sends UDP packets to many simulated clients."""

import itertools
import select
import socket
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address

from bench.samples import LOST
from wgmap.clock import now
from wgmap_chaos.crowd.shared_socket import SO_RCVBUFFORCE
from wgmap_chaos.lab.namespace import socket_in

PORT = 9000
LOST_AFTER_S = 10.0
TICK_S = 0.005
RECEIVE_BUFFER_BYTES = 8 << 20


class Application:
    """Sends numbered packets from one socket, and matches their echoes."""

    def __init__(self, netns: str) -> None:
        self._socket = socket_in(netns, socket.AF_INET)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
        self._numbers = itertools.count()
        self._pending: dict[bytes, float] = {}  # the time of sending, by payload

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def contact(self, destinations: Sequence[IPv4Address], window: int) -> list[float]:
        """Send a packet to each destination, with at most ``window`` of them unanswered.

        Returns the round trips in ms, with LOST for each packet without an echo.
        """
        waiting = deque(destinations)
        latencies: list[float] = []
        while waiting or self._pending:
            while waiting and len(self._pending) < window:
                self._send(waiting.popleft())
            latencies += self._collect()
        return latencies

    def exchange(self, destinations: Sequence[IPv4Address], period_s: float, seconds: float) -> int:
        """Send each destination a packet per period, evenly spaced; return how many were lost."""
        latencies: list[float] = []
        started_at = now()
        sent = 0
        while (elapsed_s := now() - started_at) < seconds:
            while sent < elapsed_s * len(destinations) / period_s:
                self._send(destinations[sent % len(destinations)])
                sent += 1
            latencies += self._collect()
        while self._pending:
            latencies += self._collect()
        return latencies.count(LOST)

    def _send(self, destination: IPv4Address) -> None:
        payload = next(self._numbers).to_bytes(8)
        self._pending[payload] = now()
        with suppress(OSError):  # The packet will count as lost.
            self._socket.sendto(payload, (str(destination), PORT))

    def _collect(self) -> Iterator[float]:
        """Wait briefly, and yield the round trip of each packet that was echoed or is lost."""
        select.select([self._socket], [], [], TICK_S)
        with suppress(BlockingIOError):
            while True:
                sent_at = self._pending.pop(self._socket.recv(64), None)
                if sent_at is not None:
                    yield 1e3 * (now() - sent_at)
        for payload, sent_at in list(self._pending.items()):
            if now() - sent_at > LOST_AFTER_S:
                del self._pending[payload]
                yield LOST
