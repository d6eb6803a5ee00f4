"""The directory with a signing key and its ledger, and the lock that serialises signers."""

import fcntl
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from wgmap.errors import ConfigError, WgmapError
from wgmap.files import sync_directory
from wgmap.wg import keyfile
from wgmap_cluster.signing.ledger import Ledger
from wgmap_cluster.signing.signer import Signer

KEY = "key"
LEDGER = "ledger.sqlite"


def create(directory: Path) -> None:
    """Create the signing directory, its key and an empty ledger if missing. Raises ConfigError."""
    try:
        if (directory / LEDGER).exists() and not (directory / KEY).exists():
            raise ConfigError(f"{directory} has a ledger but no key; restore the file {KEY}")
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(directory.parent)
        keyfile.load_or_create(directory / KEY)
        (directory / LEDGER).touch(mode=0o600)
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror}") from error


@contextmanager
def opened(directory: Path, *, needs_settings: bool = True) -> Iterator[Signer]:
    """Open a signing directory, and yield its signer. Raises WgmapError, also for SQLite errors."""
    path = directory / LEDGER
    missing = f"{directory} has no signing key with a ledger; restore it, or run wgmap trust init"
    key = keyfile.find(directory / KEY)
    if key is None or not path.exists():
        raise ConfigError(missing)
    try:
        with closing(Ledger(path)) as ledger:
            if needs_settings and not ledger.has_settings:
                raise ConfigError(missing)
            yield Signer(key.reveal(), ledger)
    except sqlite3.Error as error:
        advice = "if it is damaged, restore it and run wgmap trust renew"
        raise WgmapError(f"{path}: {error}; {advice}") from error


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock the signing directory, from signing a certificate until the servers have answered.

    So certificates arrive in the order of their serials, and a refused change can be undone. The
    kernel releases the lock of a process that is killed.
    """
    with (directory / KEY).open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
