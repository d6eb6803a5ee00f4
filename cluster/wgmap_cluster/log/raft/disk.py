"""The few file operations that the log needs; the simulation provides its own.

A failing operation raises LogError naming the file: after a failed write or sync nothing is known
about what is on the disk, so the server must end and read it again.
"""

import contextlib
import errno
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from wgmap_cluster.log.interface import LogError, TemporaryError

_FULL = {errno.ENOSPC, errno.EDQUOT}


class CorruptError(LogError):
    """A file of the log holds what was never written."""

    def __init__(self, path: Path, offset: int, reason: str) -> None:
        super().__init__(f"{path}: corrupt at offset {offset}: {reason}")
        self.path, self.offset = path, offset


def sibling(path: Path, suffix: str) -> Path:
    """Return the path of a helper file of ``path``; never that of another file's helper."""
    return path.with_name(path.name + suffix)


@contextlib.contextmanager
def _reporting(path: Path, action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        msg = f"{path}: cannot {action}: {error.strerror or error}"
        # What a failed sync has lost may be read back all the same until the machine is rebooted.
        can_pass = error.errno in _FULL and action != "sync"
        raise (TemporaryError if can_pass else LogError)(msg) from error


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


class OutFile:
    """A file that is only appended to."""

    def __init__(self, path: Path, flags: int) -> None:
        self._path = path
        with _reporting(path, "open"):
            self._fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC | flags, 0o600)

    def write(self, data: bytes) -> None:
        """Append; not durable before sync."""
        view = memoryview(data)
        with _reporting(self._path, "write"):
            while view:
                view = view[os.write(self._fd, view) :]

    def sync(self) -> None:
        """Return once all that was written survives a loss of power."""
        with _reporting(self._path, "sync"):
            os.fdatasync(self._fd)

    def close(self) -> None:
        """Close without a sync."""
        if self._fd >= 0:
            with contextlib.suppress(OSError):  # what matters was synced, or the server ends
                os.close(self._fd)
            self._fd = -1


class _InFile(io.FileIO):
    """Names itself where the disk fails, however late it is read."""

    def readinto(self, buffer: Any, /) -> int:
        with _reporting(Path(os.fsdecode(self.name)), "read"):
            return super().readinto(buffer)


class Disk:
    """What the log does with files; every method raises LogError where the disk fails."""

    def read(self, path: Path) -> bytes | None:
        """Return the content, None if there is no such file."""
        with _reporting(path, "read"):
            try:
                return path.read_bytes()
            except FileNotFoundError:
                return None

    def open(self, path: Path) -> BinaryIO | None:
        """Open for reading, None if there is no such file."""
        with _reporting(path, "open"):
            try:
                return io.BufferedReader(_InFile(path))
            except FileNotFoundError:
                return None

    def create(self, path: Path) -> OutFile:
        """Create or empty a file."""
        return OutFile(path, os.O_CREAT | os.O_TRUNC)

    def append(self, path: Path) -> OutFile:
        """Open an existing file at its end."""
        return OutFile(path, os.O_APPEND)

    def truncate(self, path: Path, size: int) -> None:
        """Cut a file, durably."""
        file = OutFile(path, 0)
        try:
            with _reporting(path, "truncate"):
                os.truncate(path, size)
            file.sync()
        finally:
            file.close()

    def replace(self, source: Path, target: Path) -> None:
        """Rename over ``target``, durably; ``source`` has been synced."""
        with _reporting(target, "replace"):
            new = not target.exists()
            source.replace(target)
            _sync_directory(target.parent)
            if new:  # and so is the directory, perhaps
                _sync_directory(target.parent.parent)

    def remove(self, path: Path) -> None:
        """Remove a file if it is there."""
        with _reporting(path, "remove"):
            path.unlink(missing_ok=True)
