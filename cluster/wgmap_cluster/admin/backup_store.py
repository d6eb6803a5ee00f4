"""Writes and verifies a backup's file, for ``wgmap backup`` and for the daily backups.

A full or failed disk is raised as DiskError, and other errors of the file system as ConfigError.
"""

import errno
import os
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from wgmap.errors import ConfigError, ConflictError, DiskError
from wgmap.files import sync_directory
from wgmap_cluster.admin.backup import Envelope, Frame, Head, Rows, Summary, read, summarize
from wgmap_cluster.state.rows import Peer

CHUNK_BYTES = 64 * 1024
_DISK_ERRORS = errno.ENOSPC, errno.EDQUOT, errno.EIO


class Saved(NamedTuple):
    """The metadata of a saved backup that is readable without the decryption key."""

    summary: Summary
    is_encrypted: bool
    lisp_secrets: int = 0  # peers whose shared secret is readable


def save(path: Path, chunks: Iterable[bytes]) -> Saved:
    """Write a backup to a temporary file, verify it, and rename it to ``path``.

    So ``path`` always holds a complete backup. Raises BackupError if the data is damaged, and
    ConflictError if a backup that no quorum has confirmed would replace a file.
    """
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        temporary = Path(name)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
            saved = inspect(read(read_chunks(temporary)))
            if not saved.summary.confirmed and path.exists() and path.stat().st_size:
                raise ConflictError(
                    f"no quorum confirms this backup, so it may have less than {path},"
                    " which is kept: write to another file"
                )
            temporary.rename(path)
        finally:
            temporary.unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as error:
        kind = DiskError if error.errno in _DISK_ERRORS else ConfigError
        raise kind(f"{path}: {error.strerror or error}") from error
    return saved


def inspect(frames: Iterator[Frame]) -> Saved:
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
