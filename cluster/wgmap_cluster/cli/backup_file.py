"""Writes, verifies and reads the files of ``wgmap backup`` and ``wgmap restore``.

The admin process defines the format. Errors of the file system are raised as ConfigError.
"""

import hashlib
import json
import os
import re
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from wgmap.cli.progress import Progress
from wgmap.errors import ConfigError, ConflictError
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.backup import (
    BackupError,
    Envelope,
    Frame,
    Head,
    Keys,
    Rows,
    Summary,
    decrypt,
    encode_file,
    read,
    summarize,
)
from wgmap_cluster.cli.client import CHUNK_BYTES
from wgmap_cluster.state.rows import Peer

MAX_REVOKE_BYTES = 900 * 1024
_SAFE_FILE_NAME = re.compile(r"\w[\w.-]*")


class Saved(NamedTuple):
    """The facts that a new backup shows without a key."""

    summary: Summary
    is_encrypted: bool
    lisp_secrets: int = 0  # peers whose shared secret is readable


class Opened(NamedTuple):
    """A backup that is checked and decrypted."""

    head: Head
    keys: list[Keys]
    chunks: list[bytes]  # a plain backup without the keys, which no other server must get


def has_keys(path: Path) -> bool:
    """Return whether a file is an encrypted backup, and so includes a server's keys."""
    with suppress(ConfigError):
        return path.is_file() and isinstance(next(read(read_chunks(path))), Envelope)
    return False


def save(path: Path, chunks: Iterable[bytes], progress: Progress) -> Saved:
    """Write a backup to a temporary file, verify it, and rename it to ``path``.

    So ``path`` always holds a complete backup. Raises BackupError if the data is damaged, and
    ConflictError if a backup that no quorum has confirmed would replace a file.
    """
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        temporary = Path(name)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.writelines(_with_progress(chunks, None, progress))
                file.flush()
                os.fsync(file.fileno())
            saved = _inspect(read(read_chunks(temporary)))
            if not saved.summary.confirmed and path.exists() and path.stat().st_size:
                raise ConflictError(
                    f"no quorum confirms this backup, so it may have less than {path},"
                    " which is kept: write to another file"
                )
            temporary.rename(path)
        finally:
            temporary.unlink(missing_ok=True)
        keyfile.sync_directory(path.parent)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from error
    return saved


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
        _inspect(iter(data))  # A row that cannot be read would leave a restore half done.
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
    yield from _with_progress(chunks, sum(map(len, chunks)), progress)
    progress.say("waiting until the whole backup is committed")


def read_peer_names(path: Path) -> list[str]:
    """Return the first word of each line, sorted. Lines that start with # are comments."""
    data = b"".join(read_chunks(path))
    if len(data) > MAX_REVOKE_BYTES:
        raise ConfigError(f"{path}: over {MAX_REVOKE_BYTES} bytes")
    try:
        lines = data.decode().splitlines()
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: {error}") from error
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


def _inspect(frames: Iterator[Frame]) -> Saved:
    """Read a backup to its end, with all rows that are not encrypted. Raises BackupError."""
    head = next(frames)
    counts: Counter[type] = Counter()
    lisp_secrets = 0
    for frame in frames:
        if isinstance(frame, Rows):
            rows = frame.rows()
            counts.update(map(type, rows))
            lisp_secrets += sum(isinstance(row, Peer) and bool(row.spec.lisp_key) for row in rows)
    if isinstance(head, Envelope):
        return Saved(head.summary, is_encrypted=True)
    assert isinstance(head, Head), "the reader has checked that"
    return Saved(summarize(head, counts), is_encrypted=False, lisp_secrets=lisp_secrets)


def read_chunks(path: Path) -> Iterator[bytes]:
    """Yield the bytes of a file. Raises ConfigError."""
    try:
        with path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from error


def _with_progress(
    chunks: Iterable[bytes], total_bytes: int | None, progress: Progress
) -> Iterator[bytes]:
    done_bytes = 0
    for chunk in chunks:
        yield chunk
        done_bytes += len(chunk)
        progress.count(done_bytes, total_bytes, "bytes")
