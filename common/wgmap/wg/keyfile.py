"""Private key files: base64, readable only by their owner."""

import os
import stat
import tempfile
from pathlib import Path

from wgmap.errors import ConfigError
from wgmap.files import sync_directory
from wgmap.inputs import decode
from wgmap.wg.keys import PrivateKey

MAX_BYTES = 4096


class KeyFileError(ConfigError):
    """A key file has invalid content or unsafe permissions."""


def load(path: Path) -> PrivateKey:
    """Read a private key. Raises KeyFileError, or ConfigError if the file cannot be read."""
    try:
        with path.open("rb") as file:
            check_mode(path, os.fstat(file.fileno()))
            content = file.read(MAX_BYTES)
        return PrivateKey.parse(decode(content, str(path)))
    except OSError as error:
        msg = f"{path}: {error.strerror}"
        raise ConfigError(msg) from error
    except ValueError:
        # The cause is dropped, because it could reveal part of the file.
        msg = f"{path}: a WireGuard private key is 44 characters of base64"
        raise KeyFileError(msg) from None


def find(path: Path) -> PrivateKey | None:
    """Read a private key, or return None if there is no file. Raises as ``load`` does."""
    try:
        return load(path)
    except ConfigError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            return None
        raise


def load_or_create(path: Path, new: PrivateKey | None = None) -> PrivateKey:
    """Read a private key; if there is no file, first write ``new`` or a generated key.

    A returned key is durably on disk and has replaced no other: if two processes create one at the
    same time, both return the first. Raises ConfigError.
    """
    if (key := find(path)) is not None:
        return key
    try:
        _create(path, new or PrivateKey.generate())
    except OSError as error:
        msg = f"{path}: cannot make a key: {error.strerror}"
        raise ConfigError(msg) from error
    return load(path)


def check_mode(path: Path, status: os.stat_result, content: str = "a private key") -> None:
    """Raise KeyFileError unless ``status`` is that of a regular file for its owner alone."""
    if not stat.S_ISREG(status.st_mode):
        msg = f"{path}: not a regular file"
        raise KeyFileError(msg)
    mode = stat.S_IMODE(status.st_mode)
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        msg = f"{path}: mode {mode:04o} lets others read {content}; chmod 600 it"
        raise KeyFileError(msg)


def _create(path: Path, key: PrivateKey) -> None:
    # mkstemp uses O_EXCL and mode 0600. A hard link, unlike a rename, never replaces a file.
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    temporary = Path(name)
    try:
        with open(descriptor, "w", encoding="ascii") as file:  # noqa: PTH123  # a descriptor
            file.write(key.encode() + "\n")
            file.flush()
            os.fsync(file.fileno())
        try:
            path.hardlink_to(temporary)
        except FileExistsError:
            return
    finally:
        temporary.unlink()
    sync_directory(path.parent)
