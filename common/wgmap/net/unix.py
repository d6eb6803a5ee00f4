"""Unix stream sockets with restricted permissions, one listener, and paths of any length."""

import contextlib
import os
import socket
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from wgmap.errors import ConfigError, ConflictError

MAX_PATH = 107  # sun_path, without its terminating zero
_UCRED = struct.Struct("3i")


class ProcessCredentials(NamedTuple):
    """The PID, UID and GID of the process at the other end of a unix socket (``struct ucred``)."""

    pid: int
    uid: int
    gid: int


def listen(path: Path, mode: int = 0o600) -> socket.socket:
    """Bind a socket to ``path``, replacing the socket file of a dead process.

    The caller starts listening. Raises ConflictError if another process listens there, and
    ConfigError if the path cannot be used.
    """
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        _remove_stale(path)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            # This comes before bind(), so that the file never has wider permissions.
            os.fchmod(listener.fileno(), mode)
            with short_path(path) as name:
                listener.bind(name)
            path.chmod(mode)
        except OSError:
            listener.close()
            raise
    except OSError as error:
        msg = f"{path}: {error.strerror or error}"
        raise ConfigError(msg) from error
    return listener


def connect(path: Path, timeout_s: float | None) -> socket.socket:
    """Connect to a socket. ``timeout_s`` applies to each operation on it. Raises OSError."""
    client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        client.settimeout(timeout_s)
        with short_path(path) as name:
            client.connect(name)
    except OSError:
        client.close()
        raise
    return client


def peer_credentials(connection: socket.socket) -> ProcessCredentials:
    """Return PID, UID and GID of the process at the other end of a unix socket. Raises OSError.

    That is the process that has called connect() or listen() there.
    """
    data = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    return ProcessCredentials(*_UCRED.unpack(data))


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a name for a socket file that fits a socket address (MAX_PATH). Raises OSError."""
    if len(os.fsencode(path)) <= MAX_PATH:
        yield str(path)
        return
    directory_fd = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory_fd}/{path.name}"
    finally:
        os.close(directory_fd)


def _remove_stale(path: Path) -> None:
    """Remove the socket of a dead process. Raises ConflictError if its process is alive."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        msg = f"{path}: not a socket, not touched"
        raise ConfigError(msg)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe, short_path(path) as name:
        probe.setblocking(False)
        with contextlib.suppress(BlockingIOError):  # A full queue means busy, not dead.
            try:
                probe.connect(name)
            except ConnectionRefusedError:
                path.unlink()
                return
    msg = f"{path}: another process listens there"
    raise ConflictError(msg)
