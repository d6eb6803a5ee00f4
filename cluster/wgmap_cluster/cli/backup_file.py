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
from itertools import islice, tee
from pathlib import Path
from typing import NamedTuple

from wgmap.cli.progress import Progress
from wgmap.errors import ConfigError, ConflictError
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.backup import BackupError, Head, Keys, Rows, read, unseal
from wgmap_cluster.cli.client import CHUNK_BYTES
from wgmap_cluster.state.rows import Audit, Mapping, Peer

MAX_REVOKE_BYTES = 900 * 1024
_SAFE_FILE_NAME = re.compile(r"\w[\w.-]*")


class Summary(NamedTuple):
    """The header and the encrypted keys of a backup, and the numbers of its rows."""

    head: Head
    keys: list[Keys]
    peers: int
    mappings: int
    audit_entries: int
    lisp_secrets: int  # peers with a shared secret


def has_keys(path: Path) -> bool:
    """Return whether a file is a backup that includes a server's keys."""
    with suppress(ConfigError):
        # The keys directly follow the header.
        return path.is_file() and Keys in map(type, islice(read(read_chunks(path)), 2))
    return False


def save(path: Path, chunks: Iterable[bytes], progress: Progress) -> Summary:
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
            summary = _summarize(read_chunks(temporary))
            if not summary.head.confirmed and path.exists() and path.stat().st_size:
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
    return summary


def verify(path: Path, chunks: Iterable[bytes]) -> tuple[Summary, list[bytes]]:
    """Check the backup from ``path``, and return it whole. Raises ConfigError if it is damaged."""
    # Checking while reading rejects a large file of another kind at its first bytes.
    to_check, to_keep = tee(chunks)
    try:
        return _summarize(to_check), list(to_keep)
    except BackupError as error:
        raise ConfigError(f"{path}: {error}") from error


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


def extract_keys(backup: Path, summary: Summary, key_file: Path, keys_dir: Path) -> list[str]:
    """Decrypt the servers' keys into ``keys_dir/SERVER/`` and return the paths of the new files.

    Existing files are never replaced.
    """
    operator_key = keyfile.load(key_file)
    if not summary.keys:
        raise ConfigError(f"{backup}: it has no server keys; it was made without --encrypt-to")
    written = []
    for keys in summary.keys:
        directory = keys_dir / keys.server
        private_keys = unseal(keys.sealed, operator_key, summary.head.cluster_id, keys.server)
        for name, data in private_keys.items():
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


def _summarize(chunks: Iterable[bytes]) -> Summary:
    heads: list[Head] = []
    keys: list[Keys] = []
    counts: Counter[type] = Counter()
    lisp_secrets = 0
    for frame in read(chunks):
        match frame:
            case Head():
                heads.append(frame)
            case Keys():
                keys.append(frame)
            case Rows():
                rows = frame.rows()
                counts.update(map(type, rows))
                lisp_secrets += sum(
                    isinstance(row, Peer) and bool(row.spec.lisp_key) for row in rows
                )
    return Summary(heads[0], keys, counts[Peer], counts[Mapping], counts[Audit], lisp_secrets)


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
