"""Send and receive our own messages on a UDP port that WireGuard owns.

WireGuard, in the kernel or in userspace, drops message types that it does not know. A raw socket
receives copies of them and sends from the same port, so our messages pass the same firewall rules
and NAT mappings. Only opening the socket requires CAP_NET_RAW; another process may inherit it.
"""

import socket
import struct
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address

from wgmap.addresses import Endpoint, IPAddress
from wgmap.checksum import transport_checksum
from wgmap.net.buffers import set_receive_buffer
from wgmap.net.received import Received
from wgmap.net.socket_filter import (
    ACCEPT,
    COPY_TO_X,
    IF_EQUAL,
    IF_EQUAL_TO_X,
    LOAD_BYTE_AT_X,
    LOAD_HALF_WORD_AT_X,
    RETURN,
    Instruction,
    Label,
    Program,
    attach_filter,
    bind_to_interface,
)

_MAX_DATAGRAM = 65535
_UDP_HEADER = struct.Struct("!HHHH")  # RFC 768: source port, destination port, length, checksum
_IPV4_HEADER = struct.Struct("!B7xBB2x4s4s")  # The kernel fills in length, ID and checksum.
_IPV6_HEADER = struct.Struct("!B3xHBB16s16s")  # RFC 8200, section 3
_IPV4_START = 0x45  # the version, and a header of five words
_IPV6_START = 0x60
_HOP_LIMIT = 64
UDP_HEADER_BYTES = _UDP_HEADER.size
UDP_SOURCE_PORT_OFFSET = 0
_UDP_DESTINATION_PORT_OFFSET = 2
_UDP_LENGTH_OFFSET = 4
_UDP_CHECKSUM_OFFSET = 6
IPV4_SOURCE_OFFSET = 12  # in the IPv4 header (RFC 791, section 3.1)
_IPV4_SOURCE = slice(IPV4_SOURCE_OFFSET, IPV4_SOURCE_OFFSET + 4)
_IPV4_DESTINATION = slice(16, 20)
_IPV4_IHL_MASK = 0x0F  # the header's length in words of 4 bytes
_IP_PKTINFO = 8
_ANCILLARY_BYTES = 64  # enough for an IPV6_PKTINFO
LOAD_IPV4_HEADER_LENGTH = Instruction(0xB1, 0)  # BPF_LDX | BPF_B | BPF_MSH: into the register X
# These BPF instructions load the offset of the UDP header into the register X. An IPv4 raw socket
# receives the IP header too, and an IPv6 raw socket does not.
_LOAD_UDP_OFFSET = {
    socket.AF_INET: LOAD_IPV4_HEADER_LENGTH,
    socket.AF_INET6: Instruction(0x01, 0),  # BPF_LDX | BPF_IMM
}
_LOAD_PACKET_LENGTH = 0x80  # BPF_LD | BPF_W | BPF_LEN
_ADD_X = 0x0C  # BPF_ALU | BPF_ADD | BPF_X


def open_raw(
    family: socket.AddressFamily,
    port: int,
    types: Collection[int],
    receive_buffer: int,
    then: Program = ACCEPT,
) -> socket.socket:
    """Open a non-blocking socket for the messages to a port whose first byte is in ``types``.

    ``receive_buffer`` is in bytes. The BPF program ``then`` filters those messages further.
    Raises OSError, with EAFNOSUPPORT if the host has no IPv6.
    """
    sock = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP)
    try:
        _discard_unfiltered(sock)
        attach_filter(sock, _build_filter(family, port, types, then))
        set_receive_buffer(sock, receive_buffer)
        if family == socket.AF_INET6:
            # IPv6 requires a UDP checksum, and the kernel fills it in.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _UDP_CHECKSUM_OFFSET)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    except OSError:
        sock.close()
        raise
    return sock


def open_on_interface(interface: str, port: int, receive_buffer: int) -> socket.socket:
    """Open a raw socket for all IPv6 UDP datagrams to a port on one interface. Raises OSError."""
    program: Program = [
        _LOAD_UDP_OFFSET[socket.AF_INET6],
        Instruction(LOAD_BYTE_AT_X, _UDP_HEADER.size),  # This refuses a packet that has no message.
        Instruction(LOAD_HALF_WORD_AT_X, _UDP_DESTINATION_PORT_OFFSET),
        Instruction(IF_EQUAL, port, if_false="drop"),
        Instruction(RETURN, _MAX_DATAGRAM),
        Label("drop"),
        Instruction(RETURN, 0),
    ]
    sock = open_raw(socket.AF_INET6, port, (), receive_buffer)  # It accepts nothing yet.
    try:
        bind_to_interface(sock, interface, program)
    except OSError:
        sock.close()
        raise
    return sock


def _discard_unfiltered(sock: socket.socket) -> None:
    """Make a new socket refuse all packets, and discard those that it has received already."""
    attach_filter(sock, [Instruction(RETURN, 0)])
    with suppress(BlockingIOError):
        while True:
            sock.recv(1)


def _build_filter(
    family: socket.AddressFamily, port: int, types: Collection[int], then: Program
) -> Program:
    """Return a BPF program that passes a port's messages of the given ``types`` to ``then``.

    The UDP length field must be correct too. A raw socket gets the whole packet whatever that field
    says, so a false value would evade a firewall's limit on the length.
    """
    return [
        _LOAD_UDP_OFFSET[family],
        Instruction(LOAD_HALF_WORD_AT_X, _UDP_DESTINATION_PORT_OFFSET),
        Instruction(IF_EQUAL, port, if_false="not ours"),
        Instruction(LOAD_BYTE_AT_X, _UDP_HEADER.size),
        *(Instruction(IF_EQUAL, kind, if_true="check length") for kind in types),
        Label("not ours"),
        Instruction(RETURN, 0),
        Label("check length"),
        Instruction(LOAD_HALF_WORD_AT_X, _UDP_LENGTH_OFFSET),
        Instruction(_ADD_X),
        Instruction(COPY_TO_X),
        Instruction(_LOAD_PACKET_LENGTH),
        Instruction(IF_EQUAL_TO_X, if_true="accept"),
        Instruction(RETURN, 0),
        Label("accept"),
        *then,
    ]


def receive(sock: socket.socket) -> Received:
    """Read the next UDP message from a raw socket. Raises OSError, or BlockingIOError if none."""
    data, ancillary, _, sender = sock.recvmsg(_MAX_DATAGRAM, _ANCILLARY_BYTES)
    source: IPAddress
    destination: IPAddress
    if ancillary:  # IPv6: there is no IP header, and IPV6_PKTINFO has the destination.
        _, _, packet_info = ancillary[0]
        source = IPv6Address(sender[0].partition("%")[0])
        destination = IPv6Address(packet_info[:16])
        udp_offset = 0
    else:
        source = IPv4Address(data[_IPV4_SOURCE])
        destination = IPv4Address(data[_IPV4_DESTINATION])
        udp_offset = (data[0] & _IPV4_IHL_MASK) * 4
    source_port = _UDP_HEADER.unpack_from(data, udp_offset)[0]
    payload = data[udp_offset + _UDP_HEADER.size :]
    return Received(payload, Endpoint(source, source_port), destination)


def send(sock: socket.socket, to: Endpoint, port: int, message: bytes) -> None:
    """Send a message from ``port``; routing chooses the source address. Raises OSError."""
    header = _UDP_HEADER.pack(port, to.port, _UDP_HEADER.size + len(message), 0)
    sock.sendmsg((header, message), (), 0, (str(to.address), 0))


def answer(sock: socket.socket, request: Received, port: int, message: bytes) -> None:
    """Reply from ``port`` and from the address that the request was sent to. Raises OSError."""
    send_from(sock, Endpoint(request.destination, port), request.source, message)


def send_from(sock: socket.socket, source: Endpoint, remote: Endpoint, message: bytes) -> None:
    """Send a message from a port and from one of the host's addresses. Raises OSError."""
    own_address = source.address.packed
    if isinstance(source.address, IPv6Address):
        length = _UDP_HEADER.size + len(message)
        datagram = _UDP_HEADER.pack(source.port, remote.port, length, 0) + message
        packet_info = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, own_address + bytes(4)
    else:
        # A translator to IPv6 may drop a datagram without a checksum (RFC 7915, section 4.5).
        datagram = _checked_datagram(source, remote, message)
        packet_info = socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + own_address + bytes(4)
    sock.sendmsg([datagram], [packet_info], 0, (str(remote.address), 0))


def build_packet(source: Endpoint, destination: Endpoint, message: bytes) -> bytes:
    """Return an IP packet with a UDP datagram, for a socket of the protocol IPPROTO_RAW."""
    addresses = source.address.packed, destination.address.packed
    datagram = _checked_datagram(source, destination, message)
    length = len(datagram)
    if source.address.version == 4:
        header = _IPV4_HEADER.pack(_IPV4_START, _HOP_LIMIT, socket.IPPROTO_UDP, *addresses)
    else:
        header = _IPV6_HEADER.pack(_IPV6_START, length, socket.IPPROTO_UDP, _HOP_LIMIT, *addresses)
    return header + datagram


def _checked_datagram(source: Endpoint, destination: Endpoint, message: bytes) -> bytes:
    """Return a UDP datagram with its checksum."""
    fields = source.port, destination.port, _UDP_HEADER.size + len(message)
    addresses = source.address.packed + destination.address.packed
    unchecked = _UDP_HEADER.pack(*fields, 0) + message
    checksum = transport_checksum(addresses, socket.IPPROTO_UDP, unchecked)
    return _UDP_HEADER.pack(*fields, checksum) + message
