"""The state directory of a server: one daemon at a time, files that are written whole, and keys.

Its two private keys are made here, kept here, and never shown.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from wgmap.daemon.log import Log
from wgmap.errors import ConfigError, ConflictError
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey

CONTROL_KEY = "control.key"
MESH_KEY = "mesh.key"
_LOG = Log("state_dir")


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Hold the lock of a state directory, which is made where there is none.

    Raises ConflictError where another process holds it, ConfigError. No program that this process
    starts inherits the lock: a WireGuard process that outlives it does not keep it.
    """
    path = directory / "lock"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    with open(descriptor, "r+", encoding="ascii") as file:  # noqa: PTH123  # a descriptor
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = file.read(32).strip() or "unknown"
            raise ConflictError(f"{directory} is in use by process {holder}") from error
        file.truncate(0)
        file.write(f"{os.getpid()}\n")
        file.flush()
        yield


def holder(directory: Path) -> int:
    """Return the process that holds the lock; FileNotFoundError where none does."""
    with (directory / "lock").open(encoding="ascii") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(file.read(32))
    raise FileNotFoundError(directory)


def write(path: Path, text: str, *, durable: bool = True) -> bool:
    """Write a file for its owner alone: a reader sees the old one or the new.

    ``durable``: after a loss of power too, which takes as long as the disk does. False where the
    disk refuses: the old one stays, and the server continues.
    """
    new = path.with_name(f".{path.name}.new")
    try:
        descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with open(descriptor, "w", encoding="utf-8") as file:  # noqa: PTH123  # a descriptor
            file.write(text)
            file.flush()
            if durable:
                os.fsync(file.fileno())
        new.replace(path)
    except OSError as error:
        _LOG.warning("file not written", path=path, reason=error.strerror)
        return False
    return True


def make_keys(directory: Path) -> dict[str, str]:
    """Make the keys that are missing; return the public keys by name. Raises ConfigError."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror}") from error
    return {
        "control_key": str(keyfile.load_or_create(directory / CONTROL_KEY).public),
        "mesh_key": str(keyfile.load_or_create(directory / MESH_KEY).public),
    }


def load_key(directory: Path, name: str) -> PrivateKey:
    """Return a key that must be there: others know its public half. Raises ConfigError."""
    path = directory / name
    if not path.exists():
        raise ConfigError(f"{path}: no key; make one with: wgmap-server keygen --dir {directory}")
    return keyfile.load(path)
