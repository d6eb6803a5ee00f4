"""Build and parse the UDP over IPv6 packets inside a control tunnel."""

import struct
from ipaddress import IPv6Address

from wgmap.checksum import transport_checksum

_IPV6 = struct.Struct("!IHBB16s16s")  # RFC 8200, section 3
_UDP = struct.Struct("!HHHH")
_FRAGMENT = struct.Struct("!BxHI")  # section 4.5
_MORE_FRAGMENTS = 1
_NEXT_FRAGMENT = 44
_NEXT_UDP = 17
_HOPS = 64


def datagram(
    source: IPv6Address, target: IPv6Address, ports: tuple[int, int], data: bytes
) -> bytes:
    """Return an IPv6 packet with a UDP datagram; ``ports``: from, to."""
    length = _UDP.size + len(data)
    segment = _UDP.pack(*ports, length, 0) + data
    checksum = transport_checksum(source.packed + target.packed, _NEXT_UDP, segment)
    header = _IPV6.pack(6 << 28, length, _NEXT_UDP, _HOPS, source.packed, target.packed)
    return header + _UDP.pack(*ports, length, checksum) + data


def second_fragment(source: IPv6Address, target: IPv6Address, number: int, data: bytes) -> bytes:
    """Return the second of many equal fragments of a packet; ``data`` has a multiple of 8 bytes."""
    body = _FRAGMENT.pack(_NEXT_UDP, len(data) | _MORE_FRAGMENTS, number) + data
    header = _IPV6.pack(6 << 28, len(body), _NEXT_FRAGMENT, _HOPS, source.packed, target.packed)
    return header + body


def payload(packet: bytes) -> tuple[int, bytes] | None:
    """Return the source port and the payload of an IPv6 UDP packet; None for any other packet."""
    if len(packet) < _IPV6.size + _UDP.size or packet[0] >> 4 != 6 or packet[6] != _NEXT_UDP:
        return None
    port, _, length, _ = _UDP.unpack_from(packet, _IPV6.size)
    return port, packet[_IPV6.size + _UDP.size : _IPV6.size + length]
