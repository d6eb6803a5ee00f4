"""The public IP address ranges, to which an exit node forwards traffic.

The ranges follow IANA's special-purpose registries (RFC 6890). Those for documentation count as
public: no network that needs protection uses them, and examples and tests do.
"""

from collections.abc import Iterable
from ipaddress import ip_network
from typing import Any

from wgmap.addresses import PRIVATE, IPAddress, IPNetwork

DEFAULT_ROUTES: tuple[IPNetwork, ...] = (ip_network("0.0.0.0/0"), ip_network("::/0"))
NON_PUBLIC: tuple[IPNetwork, ...] = (
    *PRIVATE,
    ip_network("0.0.0.0/8"),  # "this network"
    ip_network("127.0.0.0/8"),  # loopback
    ip_network("168.63.129.16/32"),  # Azure's service for its virtual machines
    ip_network("169.254.0.0/16"),  # link-local, with the metadata services of most clouds
    ip_network("192.0.0.0/24"),  # protocol assignments, such as DS-Lite
    ip_network("198.18.0.0/15"),  # benchmarking
    ip_network("224.0.0.0/3"),  # multicast, reserved and broadcast
    ip_network("::/3"),  # This and the next two are all but global unicast, 2000::/3.
    ip_network("4000::/2"),
    ip_network("8000::/1"),
    ip_network("2002::/16"),  # 6to4, which can embed a private IPv4 address
)


def is_public(address: IPAddress) -> bool:
    """Return whether an address lies in none of the ranges NON_PUBLIC."""
    return not any(address in network for network in NON_PUBLIC)


def public_prefixes(excluded: Iterable[IPNetwork] = ()) -> tuple[IPNetwork, ...]:
    """Return disjoint prefixes of all public addresses, of both families, but the ``excluded``."""
    return subtract(DEFAULT_ROUTES, (*NON_PUBLIC, *excluded))


def subtract(prefixes: Iterable[IPNetwork], holes: Iterable[IPNetwork]) -> tuple[IPNetwork, ...]:
    """Return the parts of ``prefixes`` that lie in none of the ``holes``. Families may be mixed."""
    parts: list[Any] = list(prefixes)
    for hole in holes:
        remaining = []
        for part in parts:
            if part.version != hole.version or not part.overlaps(hole):
                remaining.append(part)
            elif part.prefixlen < hole.prefixlen:
                remaining += sorted(part.address_exclude(hole))
        parts = remaining
    return tuple(parts)
