"""The arithmetic of a ``PackedPrefix``: containment, and which prefixes may be enrolled.

This module avoids ``ipaddress``, whose classification of prefixes has changed between releases of
Python, because all servers must decide alike.
"""

import socket
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from wgmap.identifiers import PackedPrefix

MAX_PREFIXES = 64  # enrolled for one peer, and registered by one peer
Prefix = Annotated[PackedPrefix, Meta(min_length=5, max_length=17)]
Prefixes = Annotated[tuple[Prefix, ...], Meta(max_length=MAX_PREFIXES)]

MESH_BITS = {4: 32, 16: 64}  # by address size: the prefix reserved around a mesh address
_NEVER_UNICAST = (
    *(bytes((8, first, 0, 0, 0)) for first in (0, 127)),
    bytes((16, 169, 254, 0, 0)),
    *(bytes((4, first, 0, 0, 0)) for first in (224, 240)),
    *(bytes((128,)) + last.to_bytes(16) for last in (0, 1)),
    bytes((96,)) + (0xFFFF << 32).to_bytes(16),  # IPv4-mapped
    bytes((10, 0xFE, 0x80)) + bytes(14),
    bytes((8, 0xFF)) + bytes(15),
)


def is_prefix(data: bytes) -> bool:
    """Return whether the bytes are a prefix without host bits."""
    if len(data) not in {5, 17}:
        return False
    host_bits = 8 * (len(data) - 1) - data[0]
    return host_bits >= 0 and int.from_bytes(data[1:]) % (1 << host_bits) == 0


def is_host(prefix: PackedPrefix) -> bool:
    """Return whether a prefix is a single address."""
    return prefix[0] == 8 * (len(prefix) - 1)


def host(address: bytes) -> PackedPrefix:
    """Return the /32 or /128 prefix of an address."""
    return PackedPrefix(bytes((8 * len(address),)) + address)


def nth_host(prefix: PackedPrefix, number: int) -> PackedPrefix:
    """Return the host prefix of an address inside a prefix, counting from 0."""
    return host((int.from_bytes(prefix[1:]) + number).to_bytes(len(prefix) - 1))


def around(address: bytes, length: int) -> PackedPrefix:
    """Return the prefix of the given length that contains an address."""
    host_bits = 8 * len(address) - length
    network = int.from_bytes(address) >> host_bits << host_bits
    return PackedPrefix(bytes((length,)) + network.to_bytes(len(address)))


def covers(wide: PackedPrefix, prefix: PackedPrefix) -> bool:
    """Return whether ``wide`` contains or equals ``prefix``."""
    if len(wide) != len(prefix) or wide[0] > prefix[0]:
        return False
    host_bits = 8 * (len(wide) - 1) - wide[0]
    return int.from_bytes(wide[1:]) >> host_bits == int.from_bytes(prefix[1:]) >> host_bits


def last_address(prefix: PackedPrefix) -> bytes:
    """Return the highest address in a prefix."""
    return (int.from_bytes(prefix[1:]) + size(prefix) - 1).to_bytes(len(prefix) - 1)


def is_covered(prefix: PackedPrefix, networks: Iterable[PackedPrefix]) -> bool:
    """Return whether one of the networks contains or equals a prefix."""
    return any(covers(network, prefix) for network in networks)


def size(prefix: PackedPrefix) -> int:
    """Return the number of addresses in a prefix."""
    return 1 << (8 * (len(prefix) - 1) - prefix[0])


def count_from(address: PackedPrefix, prefix: PackedPrefix) -> int:
    """Count the addresses from a host prefix to the end of a prefix that contains it."""
    return size(prefix) - int.from_bytes(address[1:]) % size(prefix)


def overlaps(first: PackedPrefix, second: PackedPrefix) -> bool:
    """Return whether two prefixes share an address."""
    if first[1] != second[1] and first[0] >= 8 and second[0] >= 8:
        return False  # The first byte settles most comparisons, and a batch makes thousands.
    return covers(first, second) or covers(second, first)


def text(prefix: PackedPrefix) -> str:
    """Return CIDR notation. The audit trail stores it, so the C library's stable form is used."""
    family = socket.AF_INET if len(prefix) == 5 else socket.AF_INET6
    return f"{socket.inet_ntop(family, prefix[1:])}/{prefix[0]}"


def problem(prefix: PackedPrefix, reserved: Iterable[PackedPrefix]) -> str | None:
    """Return why a prefix cannot be enrolled, or None. ``reserved`` is ``State.reserved()``."""
    for network in reserved:
        if overlaps(prefix, network):
            return f"{text(prefix)} overlaps {text(network)}, which is the cluster's own"
    for special in map(PackedPrefix, _NEVER_UNICAST):
        if overlaps(prefix, special):
            return f"{text(prefix)} is not unicast: it overlaps {text(special)}"
    return None
