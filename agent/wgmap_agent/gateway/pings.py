"""Measures loss and delay from a gateway to one of its devices, with ICMP echo (RFC 792, 4443)."""

import asyncio
import secrets
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address

from wgmap.addresses import IPAddress
from wgmap.checksum import internet_checksum
from wgmap.clock import now
from wgmap.protocol.inspection import Pings
from wgmap_agent.host.firewall.chains import PING_MARK

INTERVAL_S = 0.05
WAIT_S = 1.0  # for the last answer
_HEADER = struct.Struct("!BBHHH")  # type, code, checksum, identifier, sequence number
_KINDS = {  # by IP version: the family, the protocol, and the types of request and reply
    4: (socket.AF_INET, socket.IPPROTO_ICMP, 8, 0),
    6: (socket.AF_INET6, socket.IPPROTO_ICMPV6, 128, 129),
}
_MAX_PACKET_BYTES = 128


async def measure(interface: str, source: IPAddress, device: IPAddress, count: int) -> Pings:
    """Send echo requests, and return the delays of their answers. Raises OSError.

    They have PING_MARK, which passes the tenant's access rules.
    """
    family, protocol, request_type, reply_type = _KINDS[device.version]
    identifier = secrets.randbits(16)
    sent_at: dict[int, float] = {}  # by sequence number, until the answer
    delays_s: list[float] = []
    is_complete = asyncio.Event()

    def read() -> None:
        with suppress(OSError, struct.error):
            packet, sender = raw.recvfrom(_MAX_PACKET_BYTES)
            start = 4 * (packet[0] & 0x0F) if device.version == 4 else 0  # after the IP header
            kind, _, _, echoed, sequence = _HEADER.unpack_from(packet, start)
            is_ours = (kind, echoed, ip_address(sender[0])) == (reply_type, identifier, device)
            if is_ours and sequence in sent_at:
                delays_s.append(now() - sent_at.pop(sequence))
            if len(delays_s) == count:
                is_complete.set()

    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, PING_MARK)
        raw.bind((str(source), 0))
        loop.add_reader(raw, read)
        try:
            for sequence in range(count):
                unchecked = _HEADER.pack(request_type, 0, 0, identifier, sequence)
                # For IPv6, the kernel fills the checksum in.
                checksum = internet_checksum(unchecked) if device.version == 4 else 0
                request = _HEADER.pack(request_type, 0, checksum, identifier, sequence)
                sent_at[sequence] = now()
                with suppress(OSError):  # It counts as lost.
                    raw.sendto(request, (str(device), 0))
                await asyncio.sleep(INTERVAL_S)
            with suppress(TimeoutError):
                await asyncio.wait_for(is_complete.wait(), WAIT_S)
        finally:
            loop.remove_reader(raw)
    return Pings(count, tuple(delays_s))
