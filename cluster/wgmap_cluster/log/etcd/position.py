"""A position in the log, and the file in which a server remembers the furthest that it has seen.

The file lets a restarted server notice that etcd has lost entries. That stops all servers, so the
file has a checksum.
"""

import zlib
from pathlib import Path

import msgspec
from msgspec import Struct

from wgmap_cluster.runtime import state_dir

NAME = "etcd-position.json"


class Position(Struct, frozen=True):
    """A position in the log, just after an entry. The defaults describe the start of the log."""

    entries: int = 0  # the number of entries up to here
    commands: int = 0  # the number of commands in them, which is the last command's index
    key: str = ""  # of the last entry
    revision: int = 0  # etcd's revision of the last entry


class _File(Struct, frozen=True):
    position: Position
    crc32: int


def exists(directory: Path) -> bool:
    """Return whether a server on etcd has used this state directory."""
    return (directory / NAME).exists()


def load(directory: Path) -> Position:
    """Return the saved position, or the start of the log if the file is missing or damaged."""
    try:
        saved = msgspec.json.decode((directory / NAME).read_bytes(), type=_File)
    except (OSError, ValueError):
        return Position()
    return saved.position if saved.crc32 == _checksum(saved.position) else Position()


def save(directory: Path, position: Position) -> bool:
    """Save the log position to its file; return False after an error, which is logged.

    It is not synced: no acknowledgement depends on it, and the other servers are witnesses too.
    """
    text = msgspec.json.encode(_File(position, _checksum(position))).decode()
    return state_dir.write(directory / NAME, text + "\n", durable=False)


def _checksum(position: Position) -> int:
    return zlib.crc32(msgspec.json.encode(position))
