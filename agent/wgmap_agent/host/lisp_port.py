"""The socket for LISP messages from the map servers; it works even if its port is taken.

RFC 9301 fixes the port, and any user may bind it while the agent does not. That must not keep a
revocation from the agent. A raw socket gets a copy of each datagram, whoever has the port.
"""

import errno
import socket
from contextlib import suppress
from ipaddress import IPv6Address

from wgmap.addresses import Endpoint
from wgmap.lisp.messages import LISP_PORT
from wgmap.net import rawport, udp
from wgmap.net.errors import named_errors, suppress_errno


def open_socket(interface: str) -> socket.socket:
    """Open a non-blocking socket on the control interface. Raises NetworkError."""
    with suppress_errno(errno.EADDRINUSE):
        return udp.open_socket(IPv6Address("::"), LISP_PORT, interface)
    with named_errors(f"raw socket for UDP port {LISP_PORT}, which another program has"):
        return rawport.open_on_interface(interface, LISP_PORT, udp.RECEIVE_BUFFER_BYTES)


def receive(sock: socket.socket) -> tuple[bytes, udp.SocketAddress]:
    """Return the next datagram and its source. Raises OSError, or BlockingIOError."""
    if sock.type == socket.SOCK_DGRAM:
        return sock.recvfrom(udp.MAX_DATAGRAM)
    data, source, _ = rawport.receive(sock)
    return data, (str(source.address), source.port)


def send(sock: socket.socket, server: IPv6Address, datagram: bytes) -> None:
    """Send a datagram to a map server. Raises OSError."""
    if sock.type == socket.SOCK_DGRAM:
        sock.sendto(datagram, (str(server), LISP_PORT))
    else:
        rawport.send(sock, Endpoint(server, LISP_PORT), LISP_PORT, datagram)


def send_opener(sock: socket.socket, server: IPv6Address) -> None:
    """Open a pinhole in this host's firewall with an empty datagram to a map server.

    See ``firewall.control``.
    """
    with suppress(OSError):  # The next real message fails too, and is counted.
        send(sock, server, b"")
