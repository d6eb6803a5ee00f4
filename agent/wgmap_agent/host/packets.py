"""IP packet I/O besides the TUN device: direct sending into an interface, and ICMP errors.

The TUN has no address and no route. Packets for destinations without an established tunnel are
redirected to it from the data interface, and packets that are written to it arrive on the data
interface. The device is persistent, so the redirects outlive the agent.

Only packets from peers and devices are written to the TUN. The kernel treats them as received from
outside, and would drop an IPv4 packet with one of this host's addresses as its source.
"""

import socket

from wgmap.addresses import IPAddress
from wgmap.net.buffers import set_send_buffer
from wgmap.net.errors import named_errors
from wgmap.net.udp import FAMILIES

SEND_BUFFER_BYTES = 4 << 20  # All packets that waited for a tunnel are sent in one burst.
_ETHER_TYPES = {4: 0x0800, 6: 0x86DD}
_ICMP = {4: socket.IPPROTO_ICMP, 6: socket.IPPROTO_ICMPV6}


class PacketSocket(socket.socket):
    """Sends IP packets directly into an interface, past nftables and so past the redirect."""

    def __init__(self, interface: str) -> None:
        """Open the socket. Raises NetworkError."""
        with named_errors(f"packet socket for {interface}, which needs CAP_NET_RAW"):
            # With protocol 0 the socket receives nothing.
            super().__init__(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, 0)
        set_send_buffer(self, SEND_BUFFER_BYTES)
        self._interface = interface

    def send_packet(self, packet: bytes) -> None:
        """Send a packet without blocking. Raises OSError."""
        ip_version = packet[0] >> 4
        self.sendto(packet, (self._interface, _ETHER_TYPES[ip_version]))


def send_error(to: IPAddress, message: bytes) -> None:
    """Send an ICMP message without blocking. Raises OSError."""
    send_raw(to, _ICMP[to.version], message)


def send_raw(to: IPAddress, protocol: int, data: bytes) -> None:
    """Send data without blocking; with IPPROTO_RAW, a whole IP packet. Raises OSError."""
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    with socket.socket(FAMILIES[to.version], kind, protocol) as sock:
        sock.sendto(data, (str(to), 0))
