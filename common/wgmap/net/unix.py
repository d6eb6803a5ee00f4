"""Unix stream sockets: private from their first moment, one listener a path of any length."""

import contextlib
import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

from wgmap.errors import ConfigError, ConflictError

MAX_PATH = 107  # sun_path, without its terminating zero


def listen(path: Path, mode: int = 0o600) -> socket.socket:
    """Bind to ``path``, to listen there; replaces the file of a dead process.

    Raises ConflictError where somebody listens there, ConfigError where it cannot be had.
    """
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        _remove_dead(path)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            os.fchmod(listener.fileno(), mode)  # before bind: the file never has another mode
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
    """Connect to whoever listens at ``path``; each wait takes so long at most. Raises OSError."""
    client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        client.settimeout(timeout_s)
        with short_path(path) as name:
            client.connect(name)
    except OSError:
        client.close()
        raise
    return client


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Name a socket file whose path may be longer than a socket address holds; raises OSError."""
    if len(os.fsencode(path)) <= MAX_PATH:
        yield str(path)
        return
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


def _remove_dead(path: Path) -> None:
    """Remove the socket of a process that is gone; raises ConflictError where one lives."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        msg = f"{path}: not a socket, not touched"
        raise ConfigError(msg)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe, short_path(path) as name:
        probe.setblocking(False)
        with contextlib.suppress(BlockingIOError):  # its queue is full: busy, not dead
            try:
                probe.connect(name)
            except ConnectionRefusedError:
                path.unlink()
                return
    msg = f"{path}: another process listens there"
    raise ConflictError(msg)
