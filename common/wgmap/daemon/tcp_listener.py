"""Listening sockets for asyncio that do not flood the log when file descriptors run out.

In each iteration asyncio tries to accept as many clients as its ``backlog`` argument says. Without
a free descriptor every attempt fails, logs a traceback and sets its own retry timer: hundreds of
lines a second and a fifth of a processor (Python 3.11). With a backlog of ``ACCEPT_BATCH`` it
retries once a second. ``set_backlog`` then gives the kernel the real backlog.
"""

import asyncio
import socket
from collections.abc import Iterable
from typing import Any

from wgmap.addresses import Endpoint
from wgmap.daemon.log import Log

ACCEPT_BATCH = 1  # pass it as ``backlog`` to ``create_server`` and similar functions
BACKLOG = 100  # asyncio's own default
_IP_FREEBIND = 15  # ip(7); it also works for IPv6

log = Log("accepting")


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

    That takes asyncio two turns of the loop, and a plain ``close`` between them leaks the socket.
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
        log.warning("a client cannot be accepted", reason=error.strerror or error)
    else:
        loop.default_exception_handler(context)
