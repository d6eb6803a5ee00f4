"""The file operations of the log, behind a class that simulations replace.

A failed operation raises a LogError that names the file. After a failed write or sync the content
of the disk is unknown, so the server must exit and read it again.
"""

import contextlib
import errno
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from wgmap.files import sync_directory
from wgmap_cluster.log.interface import LogError, TemporaryError

# A lack of space, descriptors or memory is temporary, and does not mean that data is corrupt.
_SHORTAGES = {errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class CorruptError(LogError):
    """A file of the log is corrupt at the byte ``offset``."""

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(f"{path}: corrupt at offset {offset}: {reason}")
        self.path = path
        self.offset = offset


def sibling(path: Path, suffix: str) -> Path:
    """Return a temporary path for ``path``. The suffix is appended, so names stay distinct."""
    return path.with_name(path.name + suffix)


@contextlib.contextmanager
def _as_log_error(path: Path, action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        msg = f"{path}: cannot {action}: {error.strerror or error}"
        # A restart does not repair a failed sync: until a reboot, the page cache may still return
        # data that never reached the disk.
        is_temporary = error.errno in _SHORTAGES and action != "sync"
        raise (TemporaryError if is_temporary else LogError)(msg) from error


class OutFile:
    """A file that is open for appending."""

    def __init__(self, path: Path, flags: int) -> None:
        self._path = path
        with _as_log_error(path, "open"):
            self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC | flags, 0o600)

    def write(self, data: bytes) -> None:
        """Append data, which is not durable until ``sync``."""
        view = memoryview(data)
        with _as_log_error(self._path, "write"):
            while view:
                view = view[os.write(self._fd, view) :]

    def sync(self) -> None:
        """Block until all written data would survive a power loss."""
        with _as_log_error(self._path, "sync"):
            os.fdatasync(self._fd)

    def close(self) -> None:
        """Close the file without a sync."""
        if self._fd >= 0:
            # An error does not matter: the data was synced already, or the server is exiting.
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._fd = -1


class _InFile(io.FileIO):
    """A file whose reads raise LogError, also long after it was opened."""

    def readinto(self, buffer: Any, /) -> int:
        with _as_log_error(Path(os.fsdecode(self.name)), "read"):
            return super().readinto(buffer)


class Disk:
    """The real file system. Every method raises LogError if the disk fails."""

    def read(self, path: Path) -> bytes | None:
        """Return the content of a file, or None if it does not exist."""
        with _as_log_error(path, "read"):
            try:
                return path.read_bytes()
            except FileNotFoundError:
                return None

    def open(self, path: Path) -> BinaryIO | None:
        """Open a file for reading, or return None if it does not exist."""
        with _as_log_error(path, "open"):
            try:
                return io.BufferedReader(_InFile(path))
            except FileNotFoundError:
                return None

    def create(self, path: Path) -> OutFile:
        """Create a file, or empty an existing file, and open it."""
        return OutFile(path, os.O_CREAT | os.O_TRUNC)

    def append(self, path: Path) -> OutFile:
        """Open an existing file for appending."""
        return OutFile(path, os.O_APPEND)

    def truncate(self, path: Path, size: int) -> None:
        """Truncate a file to ``size`` bytes, durably."""
        file = OutFile(path, 0)
        try:
            with _as_log_error(path, "truncate"):
                os.truncate(path, size)
            file.sync()
        finally:
            file.close()

    def replace(self, source: Path, target: Path) -> None:
        """Rename ``source`` to ``target``, durably. The caller must have synced ``source``."""
        with _as_log_error(target, "replace"):
            is_new = not target.exists()
            source.replace(target)
            sync_directory(target.parent)
            if is_new:  # The directory may be new too, and its own name not yet durable.
                sync_directory(target.parent.parent)

    def remove(self, path: Path) -> None:
        """Remove a file if it exists."""
        with _as_log_error(path, "remove"):
            path.unlink(missing_ok=True)
