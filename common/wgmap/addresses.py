"""IP addresses, prefixes and endpoints; and the addresses that wgmap derives from keys."""

import hashlib
import ipaddress
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import NamedTuple, Self, TypeAlias

from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, TenantId

IPAddress: TypeAlias = IPv4Address | IPv6Address
IPNetwork: TypeAlias = IPv4Network | IPv6Network

CONTROL_PREFIX_LENGTH = 64
MAX_ENDPOINTS = 4  # that an operator can give to a map server
MAX_CANDIDATES = MAX_ENDPOINTS + 1  # with the address at which that server was observed
MAX_DNS_NAME = 128  # characters; DNS allows 253, but lists of servers must fit into datagrams
# RFC 1123, section 2.1. The last label begins with a letter, so no mistyped address is a name.
_DNS_NAME = re.compile(r"([A-Za-z0-9_][A-Za-z0-9_-]{0,62}\.)*[A-Za-z][A-Za-z0-9_-]{0,62}\.?")
# Address ranges behind NATs: RFC 1918, and RFC 6598 for CGNAT.
PRIVATE = tuple(
    map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)


class Endpoint(NamedTuple):
    """An underlay address and UDP port (an RLOC)."""

    address: IPAddress
    port: int

    def __str__(self) -> str:
        """Format it as WireGuard does: ``192.0.2.1:51820`` or ``[2001:db8::1]:51820``."""
        if self.address.version == 4:
            return f"{self.address}:{self.port}"
        return f"[{self.address}]:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the format of ``str``. Host names are not resolved. Raises ValueError."""
        host, colon, port = text.rpartition(":")
        if not colon or not port.isascii() or not port.isdigit():
            msg = f"{text!r} is not ADDRESS:PORT"
            raise ValueError(msg)
        bracketed = host.startswith("[") and host.endswith("]")
        address = ipaddress.ip_address(host[1:-1] if bracketed else host)
        if bracketed != (address.version == 6) or not 0 < int(port) < 65536:
            msg = f"{text!r} is not ADDRESS:PORT (IPv6 in brackets, port 1-65535)"
            raise ValueError(msg)
        return cls(address, int(port))


class HostPort(NamedTuple):
    """A map server's endpoint as an operator gives it: an address or a DNS name, and a UDP port."""

    host: str
    port: int  # 0 if the operator gave none

    def __str__(self) -> str:
        """Format it as ``HOST:PORT`` with IPv6 in brackets, or as ``HOST`` if it has no port."""
        if not self.port:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``HOST[:PORT]``, without resolving a name. Raises ValueError."""
        match = re.fullmatch(r"(?:\[(.*:.*)\]|([^:]*))(?::([0-9]{1,5}))?", text)
        if match is None:
            return cls(parse_host(text), 0)  # An IPv6 address without a port needs no brackets.
        bracketed, plain, port = match.groups()
        if port is not None and not 0 < int(port) < 65536:
            msg = f"the port of {text!r} is not between 1 and 65535"
            raise ValueError(msg)
        return cls(parse_host(bracketed or plain), int(port or 0))

    @classmethod
    def of(cls, endpoint: Endpoint) -> Self:
        """Convert an ``Endpoint`` to a ``HostPort``, whose host is the address as text."""
        return cls(str(endpoint.address), endpoint.port)

    @property
    def literal(self) -> Endpoint | None:
        """The endpoint if the host is an address, and None if it is a DNS name."""
        address = literal_address(self.host)
        return None if address is None else Endpoint(address, self.port)

    def with_default_port(self, port: int) -> Self:
        """Return this endpoint, with ``port`` filled in if the operator gave none."""
        return self._replace(port=self.port or port)


def expand(
    endpoints: Iterable[HostPort], resolved: Mapping[str, Iterable[IPAddress]]
) -> tuple[Endpoint, ...]:
    """Convert hosts with ports to distinct IP endpoints, looking DNS names up in ``resolved``.

    A name that is not in ``resolved`` is left out.
    """
    expanded: list[Endpoint] = []
    for endpoint in endpoints:
        address = literal_address(endpoint.host)
        addresses = resolved.get(endpoint.host, ()) if address is None else (address,)
        expanded += (Endpoint(address, endpoint.port) for address in addresses)
    return tuple(dict.fromkeys(expanded))


def dns_names(endpoints: Iterable[HostPort]) -> list[str]:
    """Return the DNS names among the hosts of these endpoints."""
    return [endpoint.host for endpoint in endpoints if endpoint.literal is None]


@lru_cache(256)
def literal_address(host: str) -> IPAddress | None:
    """Parse a host as an IP address; return None if it is a DNS name."""
    try:
        return parse_address(host)
    except ValueError:
        return None


def parse_host(text: str) -> str:
    """Return a unicast address in its usual form, or a DNS name as it is. Raises ValueError."""
    address = literal_address(text)
    if address is None:
        if len(text) > MAX_DNS_NAME or not _DNS_NAME.fullmatch(text):
            msg = (
                f"{text!r} is neither an address nor a DNS name of up to {MAX_DNS_NAME} characters;"
                " write HOST or HOST:PORT, such as ms1.example.net or [2001:db8::1]:51822"
            )
            raise ValueError(msg)
        return text
    if address.is_multicast or address.is_unspecified:
        msg = f"{address} is not a unicast address"
        raise ValueError(msg)
    return str(address)


def parse_address(text: str) -> IPAddress:
    """Parse an address. Raises ValueError, also for a zone, which is valid on one host only."""
    address = ipaddress.ip_address(text)
    if isinstance(address, ipaddress.IPv6Address) and address.scope_id is not None:
        msg = f"{text!r} has a zone"
        raise ValueError(msg)
    return address


def parse_network(text: str) -> IPNetwork:
    """Parse a prefix without host bits, or an address. Raises ValueError, also for a zone."""
    if "%" in text:
        msg = f"{text!r} has a zone"
        raise ValueError(msg)
    return ipaddress.ip_network(text)


def prefix_to_bytes(prefix: IPNetwork) -> PackedPrefix:
    """Encode a prefix as one byte of length and the packed address: 5 or 17 bytes in all."""
    return PackedPrefix(bytes((prefix.prefixlen,)) + prefix.network_address.packed)


def prefix_from_bytes(data: bytes) -> IPNetwork:
    """Decode the result of ``prefix_to_bytes``. Raises ValueError."""
    if len(data) not in (5, 17):
        msg = f"a prefix key has 5 or 17 bytes, not {len(data)}"
        raise ValueError(msg)
    return ipaddress.ip_network((data[1:], data[0]))


@lru_cache(1024)
def host_prefix(address: IPAddress) -> IPNetwork:
    """Return the /32 or /128 of one address."""
    # Integers are faster: given an address, ipaddress formats it as text and parses that.
    if isinstance(address, IPv4Address):
        return IPv4Network((int(address), 32))
    return IPv6Network((int(address), 128))


def control_address(prefix: IPv6Network, control_key: bytes) -> IPv6Address:
    """Derive a peer's address in the control tunnel from its public control key.

    The address is the cluster's /64 followed by the first 8 bytes of SHA-256(key).
    """
    if prefix.prefixlen != CONTROL_PREFIX_LENGTH:
        msg = f"the control prefix must be a /64, not {prefix}"
        raise ValueError(msg)
    suffix = hashlib.sha256(control_key).digest()[:8]
    return IPv6Address(prefix.network_address.packed[:8] + suffix)


def relay_range(server_key: bytes) -> IPv6Network:
    """Return the IPv6 /32 that contains the addresses at which a map server relays any tenant."""
    return relay_prefix(server_key).supernet(new_prefix=32)


@lru_cache(1024)
def relay_prefix(server_key: bytes, tenant: TenantId = DEFAULT_TENANT) -> IPv6Network:
    """Return the IPv6 /64 with the addresses at which a map server relays one tenant's traffic.

    It is derived from the server's public control key. Bytes 4 to 7 differ between any two tenants,
    so the server separates them by comparing source and destination, without a table of peers.
    """
    digest = hashlib.sha256(b"wgmap relay" + server_key).digest()
    network = int.from_bytes(b"\xfd" + digest[:7]) ^ tenant
    return IPv6Network((network.to_bytes(8) + bytes(8), 64))


def relay_address(
    server_key: bytes, control_address: IPv6Address, tenant: TenantId = DEFAULT_TENANT
) -> IPv6Address:
    """Return the address at which a map server relays to the agent with this control address.

    Any agent can compute it, so nothing is allocated.
    """
    prefix = relay_prefix(server_key, tenant)
    return IPv6Address(prefix.network_address.packed[:8] + control_address.packed[8:])
