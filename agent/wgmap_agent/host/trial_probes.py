"""Sends NAT probes to silent map servers from new UDP source ports, and reads the replies.

A reply shows that only the old flow is blackholed, as by a stale NAT entry (``dead_flows``).
"""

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
    """Sends NAT probes from new ephemeral ports, with one short-lived socket per source address."""

    def __init__(self, fwmark: int, on_answer: Callable[[bytes], None]) -> None:
        """Start without sockets. ``on_answer`` will get each reply to a NAT probe, unchecked."""
        self._fwmark = fwmark
        self._on_answer = on_answer
        self._sockets: dict[IPAddress, socket.socket] = {}
        self._timer: asyncio.TimerHandle | None = None

    def send(self, probes: list[OutgoingProbe]) -> None:
        """Send NAT probes from new UDP ports, closing the previous ones. Errors count as loss."""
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
