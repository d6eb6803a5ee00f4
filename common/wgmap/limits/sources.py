"""The *source* of a packet or a connection: the key by which limits count unauthenticated senders.

A source is an IPv4 address, or the IPv6 prefix of one customer. A limit with several levels also
counts subnets and sites, or the port blocks behind a CGNAT. Packet filters use the same levels.
"""

from ipaddress import IPv6Address

from wgmap.addresses import IPAddress

# Lengths of IPv6 prefixes, in bits. A customer usually has a /56, and some have a /48 (RFC 6177).
SUBNET_PREFIX = 64  # A host may use all addresses of its subnet.
CUSTOMER_PREFIX = 56
SITE_PREFIX = 48
# The customers behind a CGNAT share an address, but each has port blocks of its own (RFC 7422).
PORTS_PER_BLOCK = 256


def source_of(
    address: IPAddress, prefix_length: int = CUSTOMER_PREFIX, *, port: int | None = None
) -> bytes:
    """Return a sender's rate-limit key: its IPv4 address, or its IPv6 prefix of the given length.

    An IPv4-mapped address counts as IPv4. With ``port``, the key names that source's port block.
    """
    if not isinstance(address, IPv6Address):
        source = address.packed
    elif mapped := address.ipv4_mapped:
        source = mapped.packed
    else:
        source = address.packed[: prefix_length // 8]
    return source if port is None else source + (port // PORTS_PER_BLOCK).to_bytes(2)
