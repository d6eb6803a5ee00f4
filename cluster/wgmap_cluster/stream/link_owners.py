"""The replica tells the TLS listener which tenant and control tunnel use each TLS link.

The listener has no key, so it cannot see who is in a tunnel. The control interface can: the
endpoint of such a peer is the link's socket on loopback. The replica repeats all these endpoints
whenever it has read the interface, in datagrams to a Unix socket. Nothing travels the other way.
"""

import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.errors import WgmapError
from wgmap.identifiers import TenantId
from wgmap.net import unix

SOCKET_NAME = "tls.sock"  # in the state directory
# WireGuard limits handshakes by address, so each link gets an address of its own in this network.
SOURCE_NETWORK = IPv4Network("127.128.0.0/10")
_OWNER = struct.Struct("!IHIq")  # address, port, and the fields of ``Owner``
_OWNERS_PER_DATAGRAM = 4096
MAX_DATAGRAM_BYTES = _OWNERS_PER_DATAGRAM * _OWNER.size


class Owner(NamedTuple):
    """The tenant and the control tunnel that use a TLS link."""

    tenant: TenantId
    tunnel: int  # the replica's hash of its public key


def listen(directory: Path) -> socket.socket:
    """Open the listener's non-blocking socket in the state directory. Raises WgmapError."""
    path = directory / SOCKET_NAME
    sock = _open()
    try:
        path.unlink(missing_ok=True)
        with unix.short_path(path) as name:
            sock.bind(name)
        path.chmod(0o600)
        # A compromised listener could otherwise send to any datagram socket, like systemd's.
        sock.shutdown(socket.SHUT_WR)
    except OSError as error:
        sock.close()
        advice = "the server's user must be able to write to server.state_dir"
        raise WgmapError(f"{path}: {error.strerror}; {advice}") from error
    return sock


def send(directory: Path, owners: Iterable[tuple[Endpoint, Owner]]) -> None:
    """Send the owner of each TLS link to the listener. If it is busy, it gets them next time."""
    entries = (
        _OWNER.pack(int(address), port, *owner)
        for (address, port), owner in owners
        if address in SOURCE_NETWORK
    )
    with suppress(OSError), _open() as sock, unix.short_path(directory / SOCKET_NAME) as name:
        while datagram := b"".join(islice(entries, _OWNERS_PER_DATAGRAM)):
            sock.sendto(datagram, name)


def decode(datagram: bytes) -> dict[Endpoint, Owner]:
    """Decode a datagram from the replica into the owners of TLS links, by loopback endpoint."""
    entries = _OWNER.iter_unpack(datagram)
    return {
        Endpoint(IPv4Address(address), port): Owner(*owner) for address, port, *owner in entries
    }


def _open() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
