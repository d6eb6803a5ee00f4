"""A UDP port that WireGuard has, used next to it for messages of other types.

WireGuard has the socket, in the kernel as well, and drops message types that it doesn't know. A raw
socket gets copies of them and sends from the same port, so through the same firewall rules and NAT
mappings. Only its opening requires CAP_NET_RAW: another process may inherit it.
"""

import socket
import struct
from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from wgmap.addresses import Endpoint, IPAddress
from wgmap.net.socket_filter import IF_EQUAL, RETURN, Instruction, attach_filter
from wgmap.net.udp import SO_RCVBUFFORCE

_MAX_DATAGRAM = 65535
_UDP = struct.Struct("!HHHH")  # RFC 768: source port, destination port, length, checksum
_CHECKSUM_AT = 6
_IPV4_AT = 12  # source and destination in the IPv4 header (RFC 791, section 3.1)
_IP_PKTINFO = 8
_ANCILLARY = 64  # bytes for the address that was written to
# X is where the UDP header begins: with IPv4 what comes in begins at the IP header.
_FIND_UDP = {socket.AF_INET: (0xB1, 0, 0, 0), socket.AF_INET6: (0x01, 0, 0, 0)}
_LOAD_HALF = 0x48
_LOAD_BYTE = 0x50


class Received(NamedTuple):
    """A message, and what an answer to it needs."""

    data: bytes
    source: Endpoint
    destination: IPAddress  # one of our addresses: the answer must come from there


def open_raw(
    family: socket.AddressFamily, port: int, types: Collection[int], receive_buffer: int
) -> socket.socket:
    """Open the socket for messages to a port that begin with one of these bytes; raises OSError.

    EAFNOSUPPORT: the host has no IPv6. ``receive_buffer``: bytes.
    """
    opened = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP)
    try:
        attach_filter(opened, _program(family, port, types))
        opened.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, receive_buffer)
        if family == socket.AF_INET6:  # where a checksum is no choice; the kernel fills it in
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _CHECKSUM_AT)
            opened.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    except OSError:
        opened.close()
        raise
    return opened


def _program(family: socket.AddressFamily, port: int, types: Collection[int]) -> list[Instruction]:
    """Write a filter (socket(7), BPF): destination port, then the first byte of the message."""
    count = len(types)
    return [
        _FIND_UDP[family],
        (_LOAD_HALF, 0, 0, 2),
        (IF_EQUAL, 0, count + 1, port),
        (_LOAD_BYTE, 0, 0, _UDP.size),
        *((IF_EQUAL, count - done, 0, kind) for done, kind in enumerate(types)),
        (RETURN, 0, 0, 0),
        (RETURN, 0, 0, _MAX_DATAGRAM),
    ]


def receive(opened: socket.socket) -> Received:
    """Take the next message; raises OSError (BlockingIOError: none waits)."""
    data, extra, _, source = opened.recvmsg(_MAX_DATAGRAM, _ANCILLARY)
    own: IPAddress
    address: IPAddress
    if extra:  # only IPv6 has no header here, and tells our address in this way
        address = IPv6Address(source[0].partition("%")[0])
        own, udp = IPv6Address(extra[0][2][:16]), 0
    else:
        address = IPv4Address(data[_IPV4_AT : _IPV4_AT + 4])
        own = IPv4Address(data[_IPV4_AT + 4 : _IPV4_AT + 8])
        udp = (data[0] & 0x0F) * 4
    port = _UDP.unpack_from(data, udp)[0]
    return Received(data[udp + _UDP.size :], Endpoint(address, port), own)


def send(opened: socket.socket, to: Endpoint, port: int, message: bytes) -> None:
    """Send a message from ``port`` and the address that the routes say; raises OSError."""
    head = _UDP.pack(port, to.port, _UDP.size + len(message), 0)
    opened.sendmsg((head, message), (), 0, (str(to.address), 0))


def answer(opened: socket.socket, to: Received, port: int, message: bytes) -> None:
    """Send a message from ``port`` and the address that was written to; raises OSError."""
    head = to.source.port, _UDP.size + len(message)
    datagram = _UDP.pack(port, *head, 0) + message
    own = to.destination.packed
    if isinstance(to.destination, IPv6Address):
        origin = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, own + bytes(4)
    else:  # without a checksum a translator to IPv6 may drop it (RFC 7915, section 4.5)
        datagram = _UDP.pack(port, *head, _checksum(own, to, datagram)) + message
        origin = socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + own + bytes(4)
    opened.sendmsg([datagram], [origin], 0, (str(to.source.address), 0))


def _checksum(own: bytes, to: Received, datagram: bytes) -> int:
    """Return the checksum of a datagram over IPv4 (RFC 768), which is never 0."""
    pseudo = own + to.source.address.packed + struct.pack("!HH", socket.IPPROTO_UDP, len(datagram))
    data = pseudo + datagram + bytes(len(datagram) % 2)
    return 0xFFFF - sum(struct.unpack(f"!{len(data) // 2}H", data)) % 0xFFFF
