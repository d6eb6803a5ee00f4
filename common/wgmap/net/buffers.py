"""Socket buffers beyond the host's limits, where the process is allowed to have them.

Exceeding net.core.rmem_max or wmem_max requires CAP_NET_ADMIN in the initial user namespace, which
root in an unprivileged container lacks. A smaller buffer only drops more packets of a burst, so the
socket then gets as much as the limit allows.
"""

import socket

_SO_SNDBUFFORCE = 32  # asm-generic/socket.h
_SO_RCVBUFFORCE = 33


def set_receive_buffer(sock: socket.socket, size: int) -> None:
    """Ask for a receive buffer of ``size`` bytes."""
    _set_buffer(sock, _SO_RCVBUFFORCE, socket.SO_RCVBUF, size)


def set_send_buffer(sock: socket.socket, size: int) -> None:
    """Ask for a send buffer of ``size`` bytes."""
    _set_buffer(sock, _SO_SNDBUFFORCE, socket.SO_SNDBUF, size)


def _set_buffer(sock: socket.socket, privileged_option: int, option: int, size: int) -> None:
    try:
        sock.setsockopt(socket.SOL_SOCKET, privileged_option, size)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, option, size)
