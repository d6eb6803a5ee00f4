"""Try connections between network namespaces, and tell what became of them.

Every ``Outcome`` rests on something that arrived: the connection itself, or an ICMP error.
"""

import errno
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import StrEnum

from support.waiting import wait_until
from wgmap_chaos.lab.namespace import Namespace, socket_in

KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
RESEND_S = 0.3
SILENCE_S = 2.0  # after which a connection that is dropped without an error counts as closed
SEEN_PORT = 7777
_PROHIBITED_ERRORS = (errno.EHOSTUNREACH, errno.EACCES)  # for ICMP and for ICMPv6


class Outcome(StrEnum):
    """The result of a connection attempt."""

    ARRIVED = "arrived"
    PROHIBITED = "prohibited"


def never_limit_icmp(netns: str) -> None:
    """Turn off a host's ICMP rate limits, so that it answers every denied packet."""
    settings = "net.ipv4.icmp_ratelimit=0", "net.ipv6.icmp.ratelimit=0"
    Namespace(netns).run("sysctl", "-qw", *settings)


def open_socket(netns: str, address: str, protocol: str) -> socket.socket:
    """Open a non-blocking socket of the family of an address."""
    sock = socket_in(netns, socket.AF_INET6 if ":" in address else socket.AF_INET, KINDS[protocol])
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return sock


@contextmanager
def listening(netns: str, address: str, service: str) -> Iterator[socket.socket]:
    """Listen on all addresses of the family of ``address``. A service is like "tcp/22"."""
    protocol, port = service.split("/")
    with open_socket(netns, address, protocol) as server:
        server.bind(("", int(port)))
        if protocol == "tcp":
            server.listen()
        yield server


def attempt(  # the two ends of a connection
    source: str,
    destination: str,
    address: str,
    service: str,
    *,
    source_address: str = "",
    listen: str = "",
    size: int = 10,
) -> Outcome:
    """Connect from one namespace to an address in another, which listens on ``listen``."""
    protocol, port = service.split("/")
    with ExitStack() as stack:
        server = stack.enter_context(listening(destination, address, listen or service))
        client = stack.enter_context(open_socket(source, address, protocol))
        client.bind((source_address, 0))
        with suppress(BlockingIOError):
            client.connect((address, int(port)))

        def outcome() -> Outcome | None:
            error = 0
            try:
                if protocol == "udp":
                    client.send(bytes(size))
            except OSError as failure:
                error = failure.errno or errno.EIO
            readable, _, _ = select.select([server, client], [], [], RESEND_S)
            if server in readable:
                return Outcome.ARRIVED
            error = error or client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            assert error in (0, errno.EMSGSIZE, *_PROHIBITED_ERRORS), errno.errorcode[error]
            return Outcome.PROHIBITED if error in _PROHIBITED_ERRORS else None

        return wait_until(outcome, f"an answer from {service} at {address}")


def source_seen(
    source: str, destination: str, address: str, source_address: str = "", port: int = SEEN_PORT
) -> str | None:
    """Open a TCP connection, and return the client's address as the server sees it.

    Returns None if the connection is refused, or is not made within SILENCE_S.
    """
    with (
        open_socket(destination, address, "tcp") as server,
        open_socket(source, address, "tcp") as client,
    ):
        server.bind((address, port))
        server.listen()
        server.settimeout(SILENCE_S)
        client.bind((source_address, 0))
        client.settimeout(SILENCE_S)
        with suppress(OSError):
            client.connect((address, port))
            connection, (seen, *_) = server.accept()
            connection.close()
            return str(seen)
    return None


def wait_until_seen(
    source: str, destination: str, address: str, expected: str, source_address: str = ""
) -> None:
    """Wait until a TCP connection arrives, and assert that it has the ``expected`` source."""
    seen = wait_until(
        lambda: source_seen(source, destination, address, source_address),
        f"{source} reaches {address}",
    )
    assert seen == expected


def drain(sock: socket.socket) -> list[bytes]:
    """Return the datagrams that a socket has received."""
    datagrams = []
    with suppress(BlockingIOError):
        while True:
            datagrams.append(sock.recv(65535))
    return datagrams
