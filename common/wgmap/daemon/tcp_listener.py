"""Listening sockets for asyncio that do not flood the log when file descriptors run out.

In each iteration asyncio tries to accept as many clients as its ``backlog`` argument says. Without
a free descriptor every attempt fails, logs a traceback and sets its own retry timer: hundreds of
lines a second and a fifth of a CPU (Python 3.11). With a backlog of ``ACCEPT_BATCH`` it
retries once a second. ``set_backlog`` then gives the kernel the real backlog.

A server that must see each socket before asyncio gets it calls ``accept`` instead.
"""

import asyncio
import socket
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Any

from wgmap.addresses import Endpoint
from wgmap.daemon.log import Logger
from wgmap.net.readiness import wait_readable

ACCEPT_BATCH = 1  # pass it as ``backlog`` to ``create_server`` and similar functions
ACCEPT_RETRY_S = 1.0
BACKLOG = 100  # asyncio's own default
_IP_FREEBIND = 15  # ip(7); it also works for IPv6

log = Logger("accepting")


def bind(endpoint: Endpoint, *, is_dual: bool = False) -> socket.socket:
    """Bind a TCP socket, even to an address that does not exist yet, such as an overlay address.

    With ``is_dual``, a socket on ``::`` accepts IPv4 too. Raises OSError.
    """
    listener = socket.socket(socket.AF_INET if endpoint.address.version == 4 else socket.AF_INET6)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        if listener.family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not is_dual)
        listener.bind((str(endpoint.address), endpoint.port))
    except OSError:
        listener.close()
        raise
    return listener


async def accept(listener: socket.socket) -> tuple[socket.socket, Endpoint]:
    """Return the next client of a non-blocking TCP socket, and its source. Errors are retried.

    ``loop.sock_accept`` does not yield while clients wait, so a flood would stop the loop. And if
    it is cancelled just as a client arrives, it drops that client with a traceback (Python 3.11).
    """
    await asyncio.sleep(0)
    while True:
        try:
            client, (address, port, *_) = listener.accept()
        except BlockingIOError:
            await wait_readable(listener.fileno())
        except OSError as error:
            _log_failure(error)
            await asyncio.sleep(ACCEPT_RETRY_S)  # Descriptors may become free.
        else:
            client.setblocking(False)
            return client, Endpoint(ip_address(address), port)


def set_backlog(listeners: Iterable[socket.socket], backlog: int = BACKLOG) -> None:
    """Set the listen backlog of sockets that asyncio started with a backlog of ``ACCEPT_BATCH``.

    This also installs ``on_loop_exception``, unless the running loop has an exception handler.
    """
    for wrapper in listeners:
        with wrapper.dup() as listener:  # asyncio's socket wrappers have no listen().
            listener.listen(backlog)
    loop = asyncio.get_running_loop()
    if loop.get_exception_handler() is None:
        loop.set_exception_handler(on_loop_exception)


async def close(server: asyncio.Server) -> None:
    """Close a server without TLS, after each accepted client has reached ``connection_made``.

    That takes asyncio two loop iterations, and a plain ``close`` between them leaks the socket.
    """
    for listener in server.sockets:
        asyncio.get_running_loop().remove_reader(listener.fileno())
    try:
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    finally:
        server.close()


def on_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log a failed accept in one line, and pass all other errors to asyncio's default handler."""
    error = context.get("exception")
    if isinstance(error, OSError) and "accept" in context["message"]:
        _log_failure(error)
    else:
        loop.default_exception_handler(context)


def _log_failure(error: OSError) -> None:
    log.warning("a client cannot be accepted", reason=error.strerror or error)
