"""Helpers that read stored logs and rows, for both ``record.py`` and the format tests."""

from enum import Enum
from pathlib import Path
from typing import Any

from msgspec import Struct, structs

from wgmap_cluster.log.raft.directory import WAL_NAME
from wgmap_cluster.log.raft.membership import COMMAND_ENTRY
from wgmap_cluster.log.raft.wal import LogImage
from wgmap_cluster.membership import membership_file
from wgmap_cluster.state.state import State


def entries_in(state_dir: Path) -> list[tuple[int, bytes]]:
    """Return the index and data of each entry with rows, also if the snapshot covers it."""
    path = state_dir / WAL_NAME
    entries = LogImage(path, path.read_bytes()).entries
    return [(index, data[1:]) for data, index, _ in entries if data[:1] == COMMAND_ENTRY]


def cluster_id(release: Path) -> bytes:
    """Return the ID of the recorded cluster."""
    membership = membership_file.find(release / "server")
    assert membership is not None
    return membership.cluster_id


def describe(state: State) -> list[dict[str, Any]]:
    """Return all rows as JSON values. Files have only positions and numbers; this adds names."""
    return [
        {"table": type(table[key]).__name__, **_with_names(table[key])}
        for table in state.tables
        for key in sorted(table, key=repr)
    ]


def _with_names(value: object) -> Any:
    match value:
        case Struct():
            return {name: _with_names(item) for name, item in structs.asdict(value).items()}
        case tuple():
            return list(map(_with_names, value))
        case Enum():
            return value.name
        case bytes():
            return value.hex()
        case _:
            return value
