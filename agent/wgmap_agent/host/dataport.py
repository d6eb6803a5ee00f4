"""Early packets and NAT probes, sent and received on WireGuard's data port (see ``rawport``).

An early packet is an application's packet that an agent encrypts and sends to the peer itself,
while the WireGuard handshake is still in progress.
"""

import contextlib
import errno
import socket

from wgmap.addresses import Endpoint, IPAddress
from wgmap.net import rawport
from wgmap.net.errors import named_errors
from wgmap.net.received import Received
from wgmap.protocol import nat_probe, search
from wgmap_agent.core.data.early_crypto import MessageType

# The first bytes of the messages that the agent receives.
MESSAGE_TYPES = (*MessageType, nat_probe.ANSWER, search.ANSWER)
RECEIVE_BUFFER_BYTES = 4 << 20  # Early packets arrive in bursts.
_MTU_DISCOVER = {
    socket.AF_INET: (socket.IPPROTO_IP, 10),  # IP_MTU_DISCOVER
    socket.AF_INET6: (socket.IPPROTO_IPV6, 23),  # IPV6_MTU_DISCOVER
}
_PMTUDISC_DONT = 0
_PMTUDISC_PROBE = 3  # forbids fragmentation, and ignores the path MTU that the kernel has cached


class DataPort:
    """A raw socket on the data port, for one address family."""

    last_received: Received | None = None  # The reader of ``socket`` sets it.

    def __init__(self, family: socket.AddressFamily, port: int, mark: int) -> None:
        """Open a raw socket on WireGuard's data port, which sends with the tunnels' ``mark``.

        Raises NetworkError, with EAFNOSUPPORT if the host has no IPv6.
        """
        self._port = port
        self._mtu_discover = _MTU_DISCOVER[family]
        with named_errors(f"raw socket for UDP port {port}, which needs CAP_NET_RAW"):
            self.socket = rawport.open_raw(family, port, MESSAGE_TYPES, RECEIVE_BUFFER_BYTES)
        self.close = self.socket.close
        with named_errors("SO_MARK on the raw socket, which needs CAP_NET_ADMIN"):
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        # Like WireGuard's own packets, ours may be fragmented.
        self.socket.setsockopt(*_MTU_DISCOVER[family], _PMTUDISC_DONT)

    def send(self, endpoint: Endpoint, message: bytes) -> None:
        """Send a message without blocking. Raises OSError."""
        if message[0] != MessageType.MTU_PROBE:
            self._send(endpoint, message)
            return
        self.socket.setsockopt(*self._mtu_discover, _PMTUDISC_PROBE)
        try:
            self._send(endpoint, message)
        except OSError as error:
            # An MTU probe that is too large has served its purpose.
            if error.errno != errno.EMSGSIZE:
                raise
        finally:
            self.socket.setsockopt(*self._mtu_discover, _PMTUDISC_DONT)

    def _send(self, endpoint: Endpoint, message: bytes) -> None:
        # Reply from the address that the peer has just reached, because other links may be dead.
        if self.last_received is not None and self.last_received.source == endpoint:
            with contextlib.suppress(OSError):  # That address may have been removed since.
                rawport.answer(self.socket, self.last_received, self._port, message)
                return
        rawport.send(self.socket, endpoint, self._port, message)

    def send_from(self, source: IPAddress, endpoint: Endpoint, message: bytes) -> None:
        """Send a message from one of the host's addresses, without blocking. Raises OSError."""
        rawport.send_from(self.socket, Endpoint(source, self._port), endpoint, message)
