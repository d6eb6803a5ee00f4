"""Listening sockets of asyncio that may run out of descriptors without a flood of log lines.

In one turn asyncio accepts as many clients as its backlog argument says. Where no descriptor
is left each of these attempts fails, writes an error with a traceback, and sets a timer of its own
to try again: hundreds of lines a second and a fifth of a processor (Python 3.11). Told that the
backlog is ``ACCEPT_BATCH``, it tries once a second. The kernel gets the real one afterwards.
"""

import asyncio
import socket
from collections.abc import Iterable
from typing import Any

from wgmap.addresses import Endpoint
from wgmap.daemon.log import Log

ACCEPT_BATCH = 1  # for ``backlog`` of ``create_server`` and its like
BACKLOG = 100  # asyncio's own default
_IP_FREEBIND = 15  # ip(7); of both families

log = Log("accepting")


def bind(at: Endpoint, *, is_dual: bool = False) -> socket.socket:
    """Return a TCP socket for an address that may come later, such as one of the overlay.

    ``is_dual``: one for all of IPv6 is for IPv4 as well. Raises OSError.
    """
    listener = socket.socket(socket.AF_INET if at.address.version == 4 else socket.AF_INET6)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        if listener.family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not is_dual)
        listener.bind((str(at.address), at.port))
    except OSError:
        listener.close()
        raise
    return listener


def set_backlog(listeners: Iterable[socket.socket], backlog: int = BACKLOG) -> None:
    """Set the listen backlog of sockets that asyncio started with ``ACCEPT_BATCH``.

    From then on the running loop tells in one line that a client could not be accepted.
    """
    for one in listeners:
        with one.dup() as listener:  # what asyncio shows of its own cannot listen
            listener.listen(backlog)
    asyncio.get_running_loop().set_exception_handler(on_loop_exception)


def on_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Tell in one line that a client could not be accepted, and of all else as asyncio does."""
    error = context.get("exception")
    if isinstance(error, OSError) and "accept" in context["message"]:
        log.warning("a client cannot be accepted", reason=error.strerror or error)
    else:
        loop.default_exception_handler(context)
