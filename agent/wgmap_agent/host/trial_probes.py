"""Sends the core's trial probes (``dead_flows``) from new UDP ports, and reads the answers."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from wgmap.addresses import IPAddress
from wgmap.net import udp
from wgmap_agent.core.types import OutgoingProbe

MAX_ANSWER_BYTES = 512
LIFETIME_S = 10.0  # of the sockets; far above any round trip


class TrialProbes:
    """The sockets of the latest trial: one for each source address, on an ephemeral port."""

    def __init__(self, fwmark: int, on_answer: Callable[[bytes], None]) -> None:
        """``on_answer`` gets each datagram that arrives, unchecked."""
        self._fwmark = fwmark
        self._on_answer = on_answer
        self._sockets: dict[IPAddress, socket.socket] = {}
        self._timer: asyncio.TimerHandle | None = None

    def send(self, probes: list[OutgoingProbe]) -> None:
        """End the former trial, and send these probes. A failure counts as packet loss."""
        self.close()
        self._timer = asyncio.get_running_loop().call_later(LIFETIME_S, self.close)
        for source, destination, data in probes:
            with suppress(OSError):
                sock = self._sockets.get(source) or self._open(source)
                sock.sendto(data, (str(destination.address), destination.port))

    def close(self) -> None:
        """Close all sockets."""
        if self._timer is not None:
            self._timer.cancel()
        while self._sockets:
            _, sock = self._sockets.popitem()
            asyncio.get_running_loop().remove_reader(sock)
            sock.close()

    def _open(self, source: IPAddress) -> socket.socket:
        sock = socket.socket(udp.FAMILIES[source.version], socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self._fwmark)
            sock.bind((str(source), 0))
        except OSError:
            sock.close()
            raise
        self._sockets[source] = sock
        asyncio.get_running_loop().add_reader(sock, self._read, sock)
        return sock

    def _read(self, sock: socket.socket) -> None:
        try:
            data = sock.recv(MAX_ANSWER_BYTES)
        except OSError:
            return
        self._on_answer(data)
