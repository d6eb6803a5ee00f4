"""A peer's endpoint and allowed IPs as bytes, in the form that the kernel's WireGuard has for them.

A server reads up to a million peers again and again. Making objects of their addresses would take
most of that time, so it compares these bytes, and decodes few. Invalid bytes or values raise
``netlink.FormatError``.
"""

import ipaddress
import socket
import struct
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address

from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.net.netlink import (
    NLA_F_NESTED,
    FormatError,
    attribute,
    iter_attributes,
    parse_attributes,
)

CACHE_SIZE = 1 << 15  # decoded endpoints, and as many lists of prefixes

WGALLOWEDIP_A_FAMILY = 1
WGALLOWEDIP_A_IPADDR = 2
WGALLOWEDIP_A_CIDR_MASK = 3

_FAMILY = struct.Struct("=H")
_SOCKADDR_IN = struct.Struct("=H2s4s8x")  # family, port in network byte order, address
_SOCKADDR_IN6 = struct.Struct("=H2sI16sI")  # family, port, flow label, address, zone
_IPV4_BYTES = 4
_IPV6_BYTES = 16
_LOOPBACK_OCTET = 127


def pack_endpoint(endpoint: Endpoint) -> bytes:
    """Encode an endpoint as a ``sockaddr_in`` or ``sockaddr_in6``."""
    address = endpoint.address
    port = endpoint.port.to_bytes(2, "big")
    if not isinstance(address, IPv6Address):
        return _SOCKADDR_IN.pack(socket.AF_INET, port, address.packed)
    zone = address.scope_id or "0"
    if not zone.isascii() or not zone.isdigit():
        raise FormatError(f"{endpoint}: the zone must be the number of an interface")
    return _SOCKADDR_IN6.pack(socket.AF_INET6, port, 0, address.packed, int(zone))


# An interface is dumped often, and its endpoints and prefixes rarely change.
@lru_cache(CACHE_SIZE)
def unpack_endpoint(data: bytes) -> Endpoint | None:
    """Decode an endpoint. Return None for b"", and for port 0, to which nothing can be sent."""
    packed, port, zone = _endpoint_fields(data)
    if not port:
        return None
    address: IPAddress = IPv4Address(packed) if len(packed) == _IPV4_BYTES else IPv6Address(packed)
    return Endpoint(IPv6Address(f"{address}%{zone}") if zone else address, port)


def endpoint_text(data: bytes) -> str:
    """Format an endpoint for ``Endpoint.parse``; "" where ``unpack_endpoint`` returns None."""
    packed, port, zone = _endpoint_fields(data)
    if not port:
        return ""
    if len(packed) == _IPV4_BYTES:
        return f"{socket.inet_ntoa(packed)}:{port}"
    address = socket.inet_ntop(socket.AF_INET6, packed)
    return f"[{address}%{zone}]:{port}" if zone else f"[{address}]:{port}"


def find_loopback(endpoints: Iterable[bytes]) -> list[tuple[int, Endpoint]]:
    """Decode those of some endpoints that are in 127.0.0.0/8, and return each with its position."""
    size = _SOCKADDR_IN.size
    return [
        (position, endpoint)
        for position, data in enumerate(endpoints)
        if len(data) == size and data[4] == _LOOPBACK_OCTET and (endpoint := unpack_endpoint(data))
    ]


def _endpoint_fields(data: bytes) -> tuple[bytes, int, int]:
    """Return an endpoint's address, port and zone."""
    if len(data) == _SOCKADDR_IN.size:
        _, port, address = _SOCKADDR_IN.unpack(data)
        return address, int.from_bytes(port), 0
    if len(data) == _SOCKADDR_IN6.size:
        _, port, _, address, zone = _SOCKADDR_IN6.unpack(data)
        return address, int.from_bytes(port), zone
    if data:
        raise FormatError(f"an endpoint of {len(data)} bytes")
    return b"", 0, 0


def pack_prefixes(prefixes: Iterable[IPNetwork]) -> bytes:
    """Encode prefixes as the value of WGPEER_A_ALLOWEDIPS."""
    return b"".join(_pack_prefix(each.network_address.packed, each.prefixlen) for each in prefixes)


def _pack_prefix(address: bytes, length: int) -> bytes:
    family = socket.AF_INET if len(address) == _IPV4_BYTES else socket.AF_INET6
    return attribute(
        NLA_F_NESTED,
        attribute(WGALLOWEDIP_A_CIDR_MASK, bytes([length]))
        + attribute(WGALLOWEDIP_A_FAMILY, _FAMILY.pack(family))
        + attribute(WGALLOWEDIP_A_IPADDR, address),
    )


_HOST_HEAD = _pack_prefix(bytes(_IPV6_BYTES), 128)[:-_IPV6_BYTES]  # The address comes last.


@lru_cache(CACHE_SIZE)
def unpack_prefixes(data: bytes) -> tuple[IPNetwork, ...]:
    """Decode the value of WGPEER_A_ALLOWEDIPS."""
    return tuple(_unpack_prefix(prefix) for _, prefix in iter_attributes(data))


def _unpack_prefix(element: bytes) -> IPNetwork:
    attributes = parse_attributes(element)
    length = attributes.get(WGALLOWEDIP_A_CIDR_MASK, b"")
    if len(length) != 1:
        raise FormatError(f"a prefix length of {len(length)} bytes")
    address = attributes.get(WGALLOWEDIP_A_IPADDR, b"")
    kind = ipaddress.IPv4Network if len(address) == _IPV4_BYTES else ipaddress.IPv6Network
    try:
        return kind((address, length[0]))
    except ValueError as error:
        raise FormatError(f"invalid prefix: {error}") from error


def are_hosts(data: bytes, addresses: tuple[bytes, ...]) -> bool:
    """Return whether packed prefixes are the /128 of some IPv6 addresses, in any order."""
    if data == _HOST_HEAD + _HOST_HEAD.join(addresses):
        return True
    if data == _HOST_HEAD + _HOST_HEAD.join(reversed(addresses)):
        return True
    # Netlink promises no order of attributes, so other bytes may still mean the same.
    return set(unpack_prefixes(data)) == set(map(ipaddress.IPv6Network, addresses))
