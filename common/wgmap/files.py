"""Writes files atomically, also as root in another user's directory. Functions raise OSError."""

import os
from pathlib import Path
from typing import BinaryIO


def replace_file(
    path: Path,
    content: bytes,
    *,
    mode: int = 0o600,
    owner: tuple[int, int] | None = None,
    is_durable: bool = True,
) -> None:
    """Replace a file atomically. ``owner`` is a UID and a GID; ``is_durable`` adds an fsync."""
    temporary = path.with_name(f"{path.name}.new")
    with create_file(temporary, mode) as file:
        file.write(content)
        file.flush()
        if owner is not None:
            os.fchown(file.fileno(), *owner)
        if is_durable:
            os.fsync(file.fileno())
    temporary.replace(path)
    if is_durable:
        sync_directory(path.parent)


def create_file(path: Path, mode: int = 0o666) -> BinaryIO:
    """Create a new file, without following a symlink that the directory's owner has put there."""
    path.unlink(missing_ok=True)
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb")


def sync_directory(path: Path) -> None:
    """Flush a directory to disk, so that new and renamed files survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
