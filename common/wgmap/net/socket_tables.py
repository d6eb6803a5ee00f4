"""The sockets in the calling thread's network namespace, from the tables in /proc/net."""

import struct
from collections.abc import Iterator
from enum import IntEnum
from ipaddress import IPv6Address, ip_address
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.net.errors import named_errors

_TABLES = Path("/proc/thread-self/net")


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
    for near, far, state in _read_rows("tcp"):
        if state in states:
            yield TcpSocket(_parse_endpoint(near), _parse_endpoint(far), states[state])


def is_udp_port_bound(port: int) -> bool:
    """Return whether any user's socket has a UDP port, on any address. Raises NetworkError.

    A trial bind could itself keep the port: a child that another thread forks meanwhile has a copy
    of the socket until it runs its program.
    """
    # Linux skips a row if an earlier socket closes between two pages, so one reading may miss it.
    rows = chain(_read_rows("udp"), _read_rows("udp"))
    return any(near.endswith(f":{port:04X}") for near, _, _ in rows)


def _read_rows(protocol: str) -> Iterator[tuple[str, str, str]]:
    """Yield the near end, the far end and the state of a protocol's sockets, as printed."""
    for path in filter(Path.exists, (_TABLES / protocol, _TABLES / f"{protocol}6")):
        with named_errors(str(path)):
            lines = path.read_text().splitlines()
        for line in lines[1:]:
            _, near, far, state, _ = line.split(maxsplit=4)
            yield near, far, state


def _parse_endpoint(text: str) -> Endpoint:
    """Parse ADDRESS:PORT, whose address is printed as words of 32 bits in the host's order."""
    digits, _, port = text.partition(":")
    words = struct.iter_unpack("!I", bytes.fromhex(digits))
    address = ip_address(b"".join(struct.pack("=I", *word) for word in words))
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    return Endpoint(address, int(port, 16))
