"""Resolves the names of map servers outside the tunnels, on a host that uses an exit node.

The system's resolver needs the exit, and the exit needs a map server. If both have moved, only a
query with the tunnels' mark finds them again.
"""

import asyncio
import socket
from collections.abc import Iterable

import dns.message
import dns.query
from dns.exception import DNSException
from dns.rdatatype import AAAA, A, RdataType

from wgmap.addresses import Endpoint, IPAddress, literal_address
from wgmap.net import resolver
from wgmap.net.udp import FAMILIES
from wgmap.protocol.dns import DNS_PORT
from wgmap_agent.core.packet import is_unicast

MAX_SERVERS = 3  # as in the C library
TIMEOUT_S = 2.0  # for each query


async def lookup(name: str, mark: int) -> resolver.Addresses:
    """Return the addresses of a name, by the system's resolver or else by the underlay."""
    return await resolver.lookup(name) or await asyncio.to_thread(_ask_configured, name, mark)


def configured_servers() -> list[IPAddress]:
    """Return this host's DNS servers, without local ones, which would need the exit too."""
    return list(filter(is_unicast, resolver.name_servers()))


def _ask_configured(name: str, mark: int) -> resolver.Addresses:
    servers = [Endpoint(address, DNS_PORT) for address in configured_servers()]
    return ask(servers[:MAX_SERVERS], name, mark)


def ask(servers: Iterable[Endpoint], name: str, mark: int) -> resolver.Addresses:
    """Query DNS servers in order, and return the first addresses found for a name. This blocks."""
    for server in servers:
        if addresses := (*_query(server, name, A, mark), *_query(server, name, AAAA, mark)):
            return addresses
    return ()


def _query(server: Endpoint, name: str, kind: RdataType, mark: int) -> list[IPAddress]:
    family = FAMILIES[server.address.version]
    try:
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
            query = dns.message.make_query(name, kind)
            reply = dns.query.udp(query, str(server.address), TIMEOUT_S, server.port, sock=sock)
    except (OSError, DNSException):
        return []
    texts = sorted(
        str(record) for rrset in reply.answer if rrset.rdtype == kind for record in rrset
    )
    addresses = filter(None, map(literal_address, texts))
    return [address for address in addresses if is_unicast(address)][: resolver.MAX_PER_FAMILY]
