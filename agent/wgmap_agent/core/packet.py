"""IP packets: reading their addresses, filtering them, and building ICMP errors about them.

The fields in use, by offset::

    IPv4 (RFC 791, section 3.1)                   IPv6 (RFC 8200, section 3)
     0 version 4, header length in words           0 version 6
     2 total length                                4 payload length
     6 flags, fragment offset                      6 next header
     9 protocol                                    8 source
    12 source                                     24 destination
    16 destination

ICMP errors follow RFC 792, RFC 1122 (section 3.2.2) and RFC 1812 (section 4.3), or RFC 4443.
"""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple, TypeAlias

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.checksum import internet_checksum, transport_checksum
from wgmap_agent.core.prefixes import is_within
from wgmap_agent.core.types import Refusal

MAX_PACKET = 65_535  # bytes
OUTSIDE_OVERLAY = "outside_overlay"  # a result of ``drop_reason``
IPV4_HEADER_BYTES = 20  # without options
IPV6_HEADER_BYTES = 40
_FRAGMENT_HEADER_BYTES = 8
_IPV4_FRAGMENT_OFFSET_MASK = 0x1FFF
_IPV6_FRAGMENT_OFFSET_MASK = 0xFFF8

_PROTOCOL_ICMP = 1
_PROTOCOL_TCP = 6
_PROTOCOL_UDP = 17
_PROTOCOL_FRAGMENT = 44
_PROTOCOL_ICMPV6 = 58
_CHECKSUM_OFFSETS = {_PROTOCOL_TCP: 16, _PROTOCOL_UDP: 6}  # in their headers
_TCP_FLAGS = slice(13, 14)
_TCP_SYN = 0x02
_TCP_ACK = 0x10
_FIRST_CLIENT_PORT = 32_768
_ECHO_REQUESTS = {_PROTOCOL_ICMP: b"\x08", _PROTOCOL_ICMPV6: b"\x80"}
_IPV6_EXTENSION_HEADERS = frozenset((0, 43, _PROTOCOL_FRAGMENT, 60, 135, 139, 140))
_ICMPV6_REDIRECT = 137
# The types of messages that are neither errors nor redirects, by protocol.
_INFORMATIONAL_TYPES = {
    _PROTOCOL_ICMP: frozenset((0, 8, 9, 10, 13, 14, 15, 16, 17, 18)),
    _PROTOCOL_ICMPV6: frozenset(range(128, 256)) - {_ICMPV6_REDIRECT},
}
# By IP version (RFC 1812, section 4.3.2.3; RFC 4443, section 3).
_MAX_ERROR_BYTES = {4: 576 - IPV4_HEADER_BYTES, 6: 1280 - IPV6_HEADER_BYTES}
# By IP version and refusal (RFC 792 and RFC 1812, section 5.2.7.1; RFC 4443, section 3.1).
_TYPE_AND_CODE = {
    (4, Refusal.UNREACHABLE): (3, 1),  # host unreachable, as WireGuard itself answers
    (4, Refusal.PROHIBITED): (3, 13),  # communication administratively prohibited
    (6, Refusal.UNREACHABLE): (1, 3),  # address unreachable
    (6, Refusal.PROHIBITED): (1, 1),  # communication administratively prohibited
}


def _span(first: str, last: str) -> tuple[int, int]:
    return int(ip_address(first)), int(ip_address(last))


# The first and last address of each range that is not routable unicast, by IP version. Comparing
# integers is several times as fast as the properties of ``ipaddress``.
_NOT_UNICAST = {
    4: (
        _span("0.0.0.0", "0.0.0.0"),  # unspecified
        _span("127.0.0.0", "127.255.255.255"),  # loopback
        _span("169.254.0.0", "169.254.255.255"),  # link-local
        _span("224.0.0.0", "239.255.255.255"),  # multicast
        _span("255.255.255.255", "255.255.255.255"),  # broadcast
    ),
    6: (
        _span("::", "::1"),  # unspecified and loopback
        _span("fe80::", "febf:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),  # link-local
        _span("ff00::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),  # multicast
    ),
}


# The key of a packet's fair queue: this host's prefix that has the source, the source, and whether
# the packet opens a connection. Peers can cause replies at will, which must not use up a host's own
# share.
Sender: TypeAlias = tuple[IPNetwork | None, IPAddress, bool]


class Header(NamedTuple):
    """The two addresses of an IP packet."""

    source: IPAddress
    destination: IPAddress


def read_header(packet: bytes) -> Header | None:
    """Return a packet's addresses, or None if it is not a complete IPv4 or IPv6 packet."""
    size = len(packet)
    if not IPV4_HEADER_BYTES <= size <= MAX_PACKET:
        return None
    version = _version(packet)
    if version == 4:
        total_length = int.from_bytes(packet[2:4])
        if IPV4_HEADER_BYTES <= _ipv4_header_length(packet) <= total_length <= size:
            return Header(IPv4Address(packet[12:16]), IPv4Address(packet[16:20]))
    elif version == 6:
        payload_length = int.from_bytes(packet[4:6])
        if IPV6_HEADER_BYTES + payload_length <= size:
            return Header(IPv6Address(packet[8:24]), IPv6Address(packet[24:40]))
    return None


def read_addresses(head: bytes) -> Header:
    """Return the addresses in a valid IP header. The rest of the packet may be missing."""
    if _version(head) == 4:
        return Header(IPv4Address(head[12:16]), IPv4Address(head[16:20]))
    return Header(IPv6Address(head[8:24]), IPv6Address(head[24:40]))


def sender_of(packet: bytes, own: Iterable[IPNetwork]) -> Sender:
    """Return the fair-queuing key of a valid packet's sender. ``own`` are this host's prefixes."""
    source = read_addresses(packet).source
    network = next((prefix for prefix in own if source in prefix), None)
    return network, source, _is_opening(packet)


def _is_opening(packet: bytes) -> bool:
    """Return whether a packet looks like a client's first packet of a connection."""
    if _version(packet) == 4:
        protocol = packet[9]
        payload = packet[_ipv4_header_length(packet) :]
    else:
        protocol = packet[6]
        payload = packet[IPV6_HEADER_BYTES:]
    if protocol == _PROTOCOL_TCP:
        return int.from_bytes(payload[_TCP_FLAGS]) & (_TCP_SYN | _TCP_ACK) == _TCP_SYN
    if protocol == _PROTOCOL_UDP:
        return int.from_bytes(payload[:2]) >= _FIRST_CLIENT_PORT
    return payload[:1] == _ECHO_REQUESTS.get(protocol)


def with_checksum(packet: bytes) -> bytes:
    """Return a complete packet with the checksum of TCP or UDP, which Linux leaves to the device.

    Other packets, and those with IPv6 extension headers, are returned as they are.
    """
    if _version(packet) == 4:
        protocol = packet[9]
        addresses = packet[12:20]
        start = _ipv4_header_length(packet)
    else:
        protocol = packet[6]
        addresses = packet[8:40]
        start = IPV6_HEADER_BYTES
    if protocol not in _CHECKSUM_OFFSETS:
        return packet
    position = start + _CHECKSUM_OFFSETS[protocol]
    if len(packet) < position + 2:
        return packet
    before = packet[:position]
    after = packet[position + 2 :]
    checksum = transport_checksum(addresses, protocol, before[start:] + bytes(2) + after)
    return before + checksum.to_bytes(2) + after


def _version(packet: bytes) -> int:
    return packet[0] >> 4


def _ipv4_header_length(packet: bytes) -> int:
    return 4 * (packet[0] & 0x0F)


def is_unicast(address: IPAddress) -> bool:
    """Return whether an address can belong to a single host that is reached through routers."""
    number = int(address)
    for first, last in _NOT_UNICAST[address.version]:  # noqa: SIM110 (a loop is faster)
        if first <= number <= last:
            return False
    return True


def drop_reason(
    header: Header, own: Iterable[IPNetwork], overlay: Iterable[IPNetwork]
) -> str | None:
    """Return the reason for dropping an outgoing packet, or None if it may be sent.

    ``own`` are this host's prefixes. They may include hosts that it routes for.
    """
    if not (is_unicast(header.destination) and is_unicast(header.source)):
        return "not_unicast"
    if not is_within(header.destination, overlay):
        return OUTSIDE_OVERLAY
    if is_within(header.destination, own):
        return "to_own_prefix"  # If that host existed, the kernel would have a route to it.
    if not is_within(header.source, own):
        return "foreign_source"  # The peer's AllowedIPs would reject it.
    return None


def icmp_error(packet: bytes, refusal: Refusal) -> tuple[IPAddress, bytes] | None:
    """Return a packet's sender and a Destination Unreachable message without an IP header.

    Returns None if the packet is malformed, or if the RFCs forbid an error about it.
    """
    header = read_header(packet)
    if header is None or not (is_unicast(header.source) and is_unicast(header.destination)):
        return None
    if not _may_cause_error(packet):
        return None
    version = header.source.version
    type_and_code = bytes(_TYPE_AND_CODE[version, refusal])
    body = (bytes(4) + packet)[: _MAX_ERROR_BYTES[version] - 4]  # an unused word, then the quote
    # The checksum of ICMPv6 covers the IP header, and the kernel fills it in.
    checksum = internet_checksum(type_and_code + body) if version == 4 else 0
    return header.source, type_and_code + checksum.to_bytes(2) + body


def _may_cause_error(packet: bytes) -> bool:
    """Return whether a packet is not a later fragment, and certainly not an ICMP error itself."""
    if _version(packet) == 4:
        protocol = packet[9]
        payload = packet[_ipv4_header_length(packet) :]
        fragment_offset = int.from_bytes(packet[6:8]) & _IPV4_FRAGMENT_OFFSET_MASK
    else:
        protocol = packet[6]
        payload = packet[IPV6_HEADER_BYTES:]
        fragment_offset = 0
        if protocol == _PROTOCOL_FRAGMENT and len(payload) >= _FRAGMENT_HEADER_BYTES:
            protocol = payload[0]
            fragment_offset = int.from_bytes(payload[2:4]) & _IPV6_FRAGMENT_OFFSET_MASK
            payload = payload[_FRAGMENT_HEADER_BYTES:]
    if fragment_offset or protocol in _IPV6_EXTENSION_HEADERS:  # An error may be behind those.
        return False
    if protocol in _INFORMATIONAL_TYPES:
        return bool(payload) and payload[0] in _INFORMATIONAL_TYPES[protocol]
    return True
