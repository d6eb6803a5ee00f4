"""Prefixes as bytes: which hold others, and which may be enrolled.

Without ``ipaddress``: what it says of a prefix has changed between releases of Python, and all
servers must decide alike.
"""

import socket
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

MAX_PREFIXES = 64  # enrolled for one peer, and registered by one peer
Prefix = Annotated[bytes, Meta(min_length=5, max_length=17)]
Prefixes = Annotated[tuple[Prefix, ...], Meta(max_length=MAX_PREFIXES)]

MESH_BITS = {4: 32, 16: 64}  # around a server's mesh address nobody may enrol anything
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
    """Say whether these bytes are a prefix, with no bit set behind its length."""
    spare = 8 * (len(data) - 1) - data[0] if data else -1
    return len(data) in {5, 17} and spare >= 0 and not int.from_bytes(data[1:]) & (1 << spare) - 1


def is_host(prefix: bytes) -> bool:
    """Say whether a prefix is one address."""
    return prefix[0] == 8 * (len(prefix) - 1)


def host(address: bytes) -> bytes:
    """Return the prefix of one address."""
    return bytes((8 * len(address),)) + address


def nth_host(prefix: bytes, number: int) -> bytes:
    """Return the prefix of one address in a prefix; 0 is the first."""
    return host((int.from_bytes(prefix[1:]) + number).to_bytes(len(prefix) - 1))


def around(address: bytes, length: int) -> bytes:
    """Return the prefix of this length that holds an address."""
    spare = 8 * len(address) - length
    return bytes((length,)) + (int.from_bytes(address) >> spare << spare).to_bytes(len(address))


def covers(wide: bytes, prefix: bytes) -> bool:
    """Say whether one prefix holds another, or is the same."""
    if len(wide) != len(prefix) or wide[0] > prefix[0]:
        return False
    spare = 8 * (len(wide) - 1) - wide[0]
    return int.from_bytes(wide[1:]) >> spare == int.from_bytes(prefix[1:]) >> spare


def overlaps(one: bytes, other: bytes) -> bool:
    """Say whether two prefixes share an address."""
    return covers(one, other) or covers(other, one)


def text(prefix: bytes) -> str:
    """Write a prefix for people. The audit trail has it, so the C library does: its form stays."""
    family = socket.AF_INET if len(prefix) == 5 else socket.AF_INET6
    return f"{socket.inet_ntop(family, prefix[1:])}/{prefix[0]}"


def problem(prefix: bytes, reserved: Iterable[bytes]) -> str | None:
    """Say why nobody may enrol a prefix; ``reserved``: the cluster's own. None: somebody may."""
    for own in reserved:
        if overlaps(prefix, own):
            return f"{text(prefix)} overlaps {text(own)}, which is the cluster's own"
    for special in _NEVER_UNICAST:
        if overlaps(prefix, special):
            return f"{text(prefix)} is not unicast: it overlaps {text(special)}"
    return None
