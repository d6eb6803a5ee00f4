"""Tests whether this host's firewall accepts an inbound packet, whichever program manages it.

A probe is written to a temporary TUN, and a redirect makes it arrive on the interface under test.
A raw socket gets it only if it has passed all chains of the hooks prerouting and input. The probe
is an empty UDP datagram or a TCP SYN, so no program acts on it.
"""

import asyncio
import secrets
import socket
import struct
from contextlib import ExitStack, suppress

from wgmap.addresses import Endpoint, IPAddress
from wgmap.checksum import internet_checksum, transport_checksum
from wgmap.net.errors import named_errors
from wgmap.net.iproute import Network
from wgmap.net.routes import Redirect
from wgmap.net.tun import Tun
from wgmap.net.udp import FAMILIES

ATTEMPTS = 3
WAIT_S = 0.1  # The kernel normally delivers a probe before the write returns.
PROTOCOLS = {"udp": socket.IPPROTO_UDP, "tcp": socket.IPPROTO_TCP}
_SOURCE_PORTS = range(61_000, 65_536)  # above those that Linux gives to real connections
_HOP_LIMIT = 64
_IPV4_HEADER_BYTES = 20
_SYN = 0x5002  # a header of five words, and the flag


async def is_admitted(
    network: Network, interface: str, source: IPAddress, target: Endpoint, protocol: str
) -> bool:
    """Probe whether the firewall accepts a new connection from an interface to a local endpoint.

    The port 0 stands for an unused UDP port. Raises NetworkError or UnavailableError.
    """
    family = FAMILIES[source.version]
    name = f"wgm-t{secrets.token_hex(4)}"
    with ExitStack() as stack, named_errors(f"probe on {interface}"):
        tun = stack.enter_context(Tun(name, persistent=False))
        await network.up(name)
        await network.set_redirect(Redirect(name, interface, is_ingress=True))
        port = target.port
        if not port:  # A closed port would answer the supposed sender.
            listener = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            listener.bind(("", 0))
            port = listener.getsockname()[1]
        raw = stack.enter_context(socket.socket(family, socket.SOCK_RAW, PROTOCOLS[protocol]))
        raw.setblocking(False)
        raw.connect((str(source), 0))
        addresses = source.packed + target.address.packed
        segment = _segment(addresses, PROTOCOLS[protocol], port)
        header = _ip_header(source.version, addresses, PROTOCOLS[protocol], len(segment))
        for _ in range(ATTEMPTS):
            tun.write(header + segment)
            if _has_received(raw, segment):
                return True
            await asyncio.sleep(WAIT_S)
            if _has_received(raw, segment):
                return True
    return False


def _has_received(raw: socket.socket, segment: bytes) -> bool:
    with suppress(BlockingIOError):
        while True:
            if raw.recv(_IPV4_HEADER_BYTES + len(segment)).endswith(segment):
                return True
    return False


def _segment(addresses: bytes, protocol: int, port: int) -> bytes:
    """Return an empty UDP datagram (RFC 768) or a TCP SYN (RFC 9293), from a random port."""
    ports = secrets.choice(_SOURCE_PORTS), port

    def pack(checksum: int) -> bytes:
        if protocol == socket.IPPROTO_UDP:
            return struct.pack("!HHHH", *ports, 8, checksum)
        return struct.pack("!HH8xH2xH2x", *ports, _SYN, checksum)

    return pack(transport_checksum(addresses, protocol, pack(0)))


def _ip_header(version: int, addresses: bytes, protocol: int, payload_bytes: int) -> bytes:
    if version == 6:
        return struct.pack("!B3xHBB", 0x60, payload_bytes, protocol, _HOP_LIMIT) + addresses
    start = struct.pack("!BxH4xBB", 0x45, _IPV4_HEADER_BYTES + payload_bytes, _HOP_LIMIT, protocol)
    return start + internet_checksum(start + addresses).to_bytes(2) + addresses
