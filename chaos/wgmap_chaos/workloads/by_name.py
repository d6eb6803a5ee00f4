"""A probe that begins with a name, as applications do: one DNS query, then one echo request.

It uses its own sockets, because ping reports no time for the query, and starting a program takes
longer than the difference between two systems.
"""

import secrets
import socket
import struct

import dns.message

from wgmap.addresses import Endpoint
from wgmap.checksum import internet_checksum
from wgmap.clock import now
from wgmap.protocol.dns import DNS_PORT, MAX_BYTES
from wgmap_agent.host.names.dns import LISTEN
from wgmap_chaos.lab.by_hand import NamesByHand
from wgmap_chaos.lab.gateways import DOMAIN
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.ping import discover_neighbour

TIMEOUT_S = 5.0
_ECHO = struct.Struct("!BxH4x8s")  # type, checksum, payload (RFC 792)
_ECHO_REQUEST = 8
_ECHO_REPLY = 0
_IPV4_HEADER_BYTES = 20


def through_wgmap_ms(source: AgentEntry, target: AgentEntry) -> float | None:
    """Return the time from the query for a peer's name until its reply, or None without one."""
    discover_neighbour(source.netns, target.underlay[0])
    return _first_reply_ms(source.netns, Endpoint(LISTEN, DNS_PORT), f"{target.name}.{DOMAIN}")


def by_hand_ms(names: NamesByHand, source: AgentEntry, target: AgentEntry) -> float | None:
    """Return the time from a DNS query to the ping reply, with dnsmasq and static WireGuard."""
    for address in (names.resolver.address, target.underlay[0]):
        discover_neighbour(source.netns, address)
    return _first_reply_ms(source.netns, names.resolver, f"{target.name}.{DOMAIN}")


def _first_reply_ms(netns: str, resolver: Endpoint, name: str) -> float | None:
    query = dns.message.make_query(name, "A").to_wire()
    payload = secrets.token_bytes(8)
    request = _echo(_ECHO_REQUEST, payload)
    reply = _echo(_ECHO_REPLY, payload)
    with (
        socket_in(netns, socket.AF_INET) as udp,
        socket_in(netns, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as icmp,
    ):
        udp.settimeout(TIMEOUT_S)
        icmp.settimeout(TIMEOUT_S)
        started = now()
        try:
            udp.sendto(query, (str(resolver.address), resolver.port))
            answer = dns.message.from_wire(udp.recv(MAX_BYTES)).answer
            if not answer:
                return None
            icmp.sendto(request, (answer[0][0].address, 0))
            while icmp.recv(MAX_BYTES)[_IPV4_HEADER_BYTES:] != reply:
                pass  # A raw socket gets all ICMP messages of its host.
        except TimeoutError:
            return None
        return (now() - started) * 1e3


def _echo(kind: int, payload: bytes) -> bytes:
    checksum = internet_checksum(_ECHO.pack(kind, 0, payload))
    return _ECHO.pack(kind, checksum, payload)
