"""The sockets in the calling thread's network namespace, from /proc/net and sock_diag(7)."""

import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from enum import IntEnum
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.net import netlink
from wgmap.net.errors import named_errors

_TABLES = Path("/proc/thread-self/net")
_SOCK_DIAG_BY_FAMILY = 20
_INET_DIAG_REQUEST = struct.Struct("!BBxxIH46x")  # inet_diag_req_v2: family, protocol, states, port
_ALL_STATES = 0xFFFF_FFFF


class TcpState(IntEnum):
    """The states of net/tcp_states.h in which a socket can still carry data or connections."""

    ESTABLISHED = 1
    FIN_WAIT_1 = 4
    FIN_WAIT_2 = 5
    CLOSE_WAIT = 8
    LAST_ACK = 9
    LISTEN = 10


class TcpSocket(NamedTuple):
    """A socket. An IPv4 connection has IPv4 addresses, also on a socket for both IP versions."""

    near: Endpoint
    far: Endpoint
    state: TcpState


def read_tcp() -> Iterator[TcpSocket]:
    """Yield all users' TCP sockets that listen or can still carry data. Raises NetworkError."""
    states = {f"{state:02X}": state for state in TcpState}
    for path in filter(Path.exists, (_TABLES / "tcp", _TABLES / "tcp6")):
        with named_errors(str(path)):
            lines = path.read_text().splitlines()
        for line in lines[1:]:
            _, near, far, state, _ = line.split(maxsplit=4)
            if state in states:
                yield TcpSocket(_parse_endpoint(near), _parse_endpoint(far), states[state])


def is_udp_port_bound(port: int) -> bool:
    """Return whether any user's socket has a UDP port, on any address.

    Raises NetworkError, with ENOENT if the kernel lacks udp_diag. /proc/net/udp is slow with many
    sockets, and skips rows while others close. A trial bind could itself keep the port: a child
    that another thread forks meanwhile has a copy of the socket until it runs its program.
    """
    queries = (
        _INET_DIAG_REQUEST.pack(family, socket.IPPROTO_UDP, _ALL_STATES, port)
        for family in (socket.AF_INET, socket.AF_INET6)
    )
    with named_errors("sock_diag"), closing(netlink.Netlink(netlink.NETLINK_SOCK_DIAG)) as kernel:
        return any(
            kernel.ask(netlink.request(_SOCK_DIAG_BY_FAMILY, netlink.NLM_F_DUMP, query))
            for query in queries
        )


def _parse_endpoint(text: str) -> Endpoint:
    """Parse ADDRESS:PORT, whose address is printed as words of 32 bits in the host's order."""
    digits, _, port = text.partition(":")
    words = struct.iter_unpack("!I", bytes.fromhex(digits))
    address = ip_address(b"".join(struct.pack("=I", *word) for word in words))
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    return Endpoint(address, int(port, 16))
