"""Our own messages on WireGuard's data port (``rawport``): to other agents, and probes."""

import contextlib
import socket

from wgmap.addresses import Endpoint
from wgmap.net import rawport
from wgmap.protocol.nat_probe import ANSWER
from wgmap_agent.core.sealing import Type

MESSAGE_TYPES = (*Type, ANSWER)  # the first byte of what the agent reads
RECEIVE_BYTES = 4 << 20  # of a socket: early packets come in bursts
_MTU_DISCOVER = {socket.AF_INET: (socket.IPPROTO_IP, 10), socket.AF_INET6: (41, 23)}


class DataPort:
    """The data port over one family of the underlay."""

    def __init__(self, family: socket.AddressFamily, port: int, mark: int) -> None:
        """``mark``: of the tunnels' own packets. Raises OSError, where there is no IPv6 too."""
        self._port = port
        self._heard: rawport.Received | None = None  # the last message
        self.socket = rawport.open_raw(family, port, MESSAGE_TYPES, RECEIVE_BYTES)
        self.close = self.socket.close
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        self.socket.setsockopt(*_MTU_DISCOVER[family], 0)  # as WireGuard's: they may be fragmented

    def send(self, endpoint: Endpoint, message: bytes) -> None:
        """Send a message to another agent's data port; raises OSError, and never waits."""
        if self._heard is not None and self._heard.source == endpoint:  # another link may be dead
            with contextlib.suppress(OSError):  # the address is gone
                rawport.answer(self.socket, self._heard, self._port, message)
                return
        rawport.send(self.socket, endpoint, self._port, message)

    def receive(self) -> tuple[Endpoint, bytes]:
        """Take the next message; raises OSError (BlockingIOError: none waits)."""
        self._heard = rawport.receive(self.socket)
        return self._heard.source, self._heard.data
