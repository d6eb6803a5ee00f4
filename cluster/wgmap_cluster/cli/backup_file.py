"""Reads and decrypts backup files, and builds the API request that restores them.

The admin process defines the format. Errors of the file system are raised as ConfigError.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from wgmap.cli.progress import Progress
from wgmap.errors import ConfigError
from wgmap.inputs import read_text
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.backup import (
    BackupError,
    Envelope,
    Frame,
    Head,
    Keys,
    Rows,
    decrypt,
    encode_file,
    read,
)
from wgmap_cluster.admin.backup_store import inspect, read_chunks

MAX_REVOKE_BYTES = 900 * 1024
_SAFE_FILE_NAME = re.compile(r"\w[\w.-]*")


class Opened(NamedTuple):
    """A backup that has been verified and decrypted."""

    head: Head
    keys: list[Keys]
    chunks: list[bytes]  # a plain backup without the keys, which no other server must get
    uncommitted: int = 0  # as in ``stopped_server.RecoveredState``


def has_keys(path: Path) -> bool:
    """Return whether a file is an encrypted backup, and so includes a server's keys."""
    with suppress(ConfigError):
        return path.is_file() and isinstance(next(read(read_chunks(path))), Envelope)
    return False


def open_source(path: Path, key_file: Path | None) -> Opened:
    """Open a backup, or a stopped server's state directory. Raises ConfigError, ConflictError."""
    if not path.is_dir():
        return load(path, read_chunks(path), key_file)
    from wgmap_cluster.cli import stopped_server  # noqa: PLC0415  # slow to import

    if key_file is not None:
        raise ConfigError(f"{path} is a directory, whose keys are not encrypted: copy them")
    recovered = stopped_server.read(path)
    return load(path, recovered.chunks)._replace(uncommitted=recovered.uncommitted)


def load(path: Path, chunks: Iterable[bytes], key_file: Path | None = None) -> Opened:
    """Check the backup from ``path``, and decrypt it if necessary. Raises ConfigError."""
    try:
        head, *frames = read(chunks)
        if isinstance(head, Envelope) and key_file is not None:
            head, *frames = read(decrypt(head, frames, keyfile.load(key_file)))
        elif key_file is not None:
            raise ConfigError(f"{path}: it has no server keys; it was made without --encrypt-to")
        if not isinstance(head, Head):
            raise ConfigError(f"{path} is encrypted: give its private key with --decrypt-with")
        data: list[Frame] = [head, *(frame for frame in frames if isinstance(frame, Rows))]
        inspect(iter(data))  # A row that cannot be read would leave a restore half done.
    except BackupError as error:
        raise ConfigError(f"{path}: {error}") from error
    keys = [frame for frame in frames if isinstance(frame, Keys)]
    return Opened(head, keys, list(encode_file(data)))


def restore_request(chunks: list[bytes], revoked: list[str], progress: Progress) -> Iterator[bytes]:
    """Yield the body of ``POST /v1/restore``: one line of JSON options, then the backup.

    The digest in the options lets the server recognize and resume an interrupted restore.
    """
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
    digest.update("\n".join(revoked).encode())
    yield json.dumps({"digest": digest.hexdigest(), "revoke": revoked}).encode() + b"\n"
    yield from with_progress(chunks, sum(map(len, chunks)), progress)
    progress.say("waiting until the whole backup is committed")


def read_peer_names(path: Path) -> list[str]:
    """Read a file of peer names, one at the start of each line, and return them sorted.

    Lines that start with # are comments.
    """
    lines = read_text(path, MAX_REVOKE_BYTES).splitlines()
    first_words = {line.split()[0] for line in lines if line.strip()}
    return sorted(word for word in first_words if not word.startswith("#"))


def extract_keys(backup: Path, opened: Opened, keys_dir: Path) -> list[str]:
    """Write the servers' keys into ``keys_dir/SERVER/`` and return the paths of the new files.

    Existing files are never replaced.
    """
    written = []
    for keys in opened.keys:
        directory = keys_dir / keys.server
        for name, data in keys.by_file.items():
            path = directory / name
            # Anyone can encrypt to a public key, so the names may come from a compromised server.
            if not all(_SAFE_FILE_NAME.fullmatch(part) for part in (keys.server, name)):
                raise ConfigError(f"{backup}: {str(path)!r} is outside --keys-dir; refused")
            if path.exists():
                raise ConfigError(f"{path}: File exists")
            try:
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise ConfigError(f"{directory}: {error.strerror}") from error
            keyfile.load_or_create(path, PrivateKey(data))
            written.append(str(path))
    return written


def with_progress(
    chunks: Iterable[bytes], total_bytes: int | None, progress: Progress
) -> Iterator[bytes]:
    """Yield the chunks of a backup, and count their bytes on the progress line."""
    done_bytes = 0
    for chunk in chunks:
        yield chunk
        done_bytes += len(chunk)
        progress.count(done_bytes, total_bytes, "bytes")
