"""Switches off threaded NAPI as root, for daemons whose sandbox keeps them from sysfs.

    python -m wgmap.wg.napi_helper

systemd starts it when a daemon connects to its socket, and it ends when it is idle. A client may be
a hostile worker of a shared gateway. So the helper never waits for a client, and can only switch
off the threads of a WireGuard interface in the client's own network namespace.

The connection is the whole request: the client's abstract address ends with "/" and the interface's
name, and Linux puts the accepted socket into the client's namespace. The answer is one byte, an
errno or 0.
"""

import errno
import fcntl
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from wgmap.descriptors import in_network
from wgmap.wg import napi

IDLE_S = 10.0
_SD_LISTEN_FDS_START = 3  # sd_listen_fds(3)
_SIOCGSKNS = 0x894C  # linux/sockios.h


def serve(listener: socket.socket) -> None:
    """Answer clients until none has come for IDLE_S."""
    listener.settimeout(IDLE_S)
    while True:
        try:
            connection, address = listener.accept()
        except TimeoutError:
            return
        with connection:
            code = 0
            try:
                with _in_network_of(connection):
                    _switch_off(os.fsdecode(address).rpartition("/")[2])
            except OSError as error:
                code = error.errno or errno.EIO
            with suppress(OSError):  # The client has left.
                connection.send(bytes([code]), socket.MSG_DONTWAIT)


def _switch_off(interface: str) -> None:
    # The name becomes part of a path, so it must be exactly that of an interface.
    if interface not in dict(socket.if_nameindex()).values():
        raise OSError(errno.ENODEV, "no such interface")
    with napi.mounted_sysfs() as sysfs:
        directory = sysfs / "class/net" / interface
        if b"DEVTYPE=wireguard" not in (directory / "uevent").read_bytes().splitlines():
            raise OSError(errno.EPERM, "not an interface of WireGuard")
        napi.switch_off_at(directory)


@contextmanager
def _in_network_of(connection: socket.socket) -> Iterator[None]:
    """Enter a socket's network namespace, and leave it: a tenant's removal kills all inside."""
    with (
        os.fdopen(fcntl.ioctl(connection, _SIOCGSKNS), "rb") as namespace,
        in_network(namespace.fileno()),
    ):
        yield


if __name__ == "__main__":
    serve(socket.socket(fileno=_SD_LISTEN_FDS_START))
