"""Bearer tokens for the API over TCP: their creation, their file of hashes, and their check.

The file has one token on each line, ``NAME ROLE HASH``, and comments after ``#``. It is read again
when it has changed, so deleting a line revokes its token at once. A token is ``NAME.SECRET`` with
32 random bytes, which cannot be guessed, so a plain SHA-256 is enough.
"""

import hashlib
import hmac
import os
import re
import secrets
import stat
from collections.abc import Mapping
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from wgmap.errors import ConfigError, ConflictError

MAX_BYTES = 1 << 20
MAX_TOKEN = 256  # characters
ROLE_HEADER = "Wgmap-Role"  # on the admin socket: the role to which a client limits itself
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_HASH = re.compile(r"[0-9a-f]{64}")
_DUMMY_HASH = "0" * 64  # compared for unknown names, so that the timing reveals nothing


class Role(IntEnum):
    """A caller's permissions. Each role includes the lower ones."""

    READ = 1
    OPERATE = 2
    ADMIN = 3


ROLES = {role.name.lower(): role for role in Role}


class Holder(NamedTuple):
    """An entry of the token file: a token's name, its role and its hash."""

    name: str
    role: Role
    digest: str

    def line(self) -> str:
        """Return the entry as a line of the token file."""
        return f"{self.name} {self.role.name.lower()} {self.digest}"


def make(name: str, role: Role) -> tuple[str, Holder]:
    """Make a token; the text is shown once, and only its hash is kept. Raises ConfigError."""
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{name!r}: a token's name has letters, digits, - and _")
    token = f"{name}.{secrets.token_urlsafe(32)}"
    return token, Holder(name, role, _digest(token))


def bearer_token(headers: Mapping[str, str]) -> str:
    """Return the bearer token in a request's headers (RFC 6750, 2.1), or ""."""
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def read(text: str, where: str) -> dict[str, Holder]:
    """Parse the token file; raises ConfigError with the line's number but not its content."""
    holders: dict[str, Holder] = {}
    for number, line in enumerate(text.splitlines(), 1):
        fields = line.partition("#")[0].split()
        if not fields:
            continue
        holder = _holder(fields)
        if holder is None or holder.name in holders:
            raise ConfigError(f"{where}: line {number} is not NAME ROLE HASH, or a name again")
        holders[holder.name] = holder
    return holders


def _holder(fields: list[str]) -> Holder | None:
    match fields:
        case [name, role, digest] if role in ROLES:
            if _NAME.fullmatch(name) and _HASH.fullmatch(digest):
                return Holder(name, ROLES[role], digest)
    return None


def add(path: Path, holder: Holder) -> None:
    """Append an entry to the token file, creating it with mode 0600; raises WgmapErrors."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "r+") as file:
            text = file.read()
            if holder.name in read(text, str(path)):
                raise ConflictError(f"{path}: {holder.name} has a token already")
            file.write(("" if text.endswith("\n") or not text else "\n") + holder.line() + "\n")
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from error


class TokenFile:
    """The token file, which is read again whenever it changes."""

    def __init__(self, path: Path) -> None:
        """Read the file; raises ConfigError."""
        self._path = path
        self._stamp: tuple[int, int, int] | None = None
        self._holders: dict[str, Holder] = {}
        self._refresh()

    def check(self, token: str) -> Holder | None:
        """Return a valid token's entry, or None; raises ConfigError if the file is unreadable.

        It takes the same time for all tokens of one length, whether known or not.
        """
        self._refresh()
        holder = self._holders.get(token.partition(".")[0]) if len(token) <= MAX_TOKEN else None
        wanted = holder.digest if holder is not None else _DUMMY_HASH
        return holder if hmac.compare_digest(_digest(token), wanted) else None

    def holders(self) -> frozenset[Holder]:
        """Return the holders of all valid tokens; raises ConfigError as ``check`` does."""
        self._refresh()
        return frozenset(self._holders.values())

    def _refresh(self) -> None:
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                if status.st_mode & (stat.S_IWGRP | stat.S_IRWXO):
                    raise ConfigError(f"{self._path}: other users have access; run chmod 600 on it")
                stamp = (status.st_ino, status.st_mtime_ns, status.st_size)
                if stamp == self._stamp:
                    return
                self._holders = read(file.read(MAX_BYTES).decode(), str(self._path))
                self._stamp = stamp
        except (OSError, UnicodeDecodeError) as error:
            self._stamp = None
            self._holders = {}
            raise ConfigError(f"{self._path}: {error}") from error


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).hexdigest()
