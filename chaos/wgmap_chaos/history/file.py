"""The file format of a history: one JSON record per line, in order of completion."""

from collections.abc import Iterator
from pathlib import Path
from threading import Lock
from typing import Self, TextIO

from pydantic import TypeAdapter, ValidationError

from wgmap.errors import ConfigError
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Record

NAME = "history.jsonl"
_READER: TypeAdapter[Record] = TypeAdapter(Record)


class Recorder:
    """Writes records to a file, which survives an aborted run, and keeps them in ``history``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.history = History()
        self._file: TextIO = path.open("w", buffering=1)
        # Concurrent writes to a text file can corrupt memory during a flush (CPython issue 119506,
        # not fixed in 3.11).
        self._lock = Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def add(self, record: Record) -> None:
        """Append a record; safe to call from any thread."""
        line = record.model_dump_json(exclude_defaults=False) + "\n"
        with self._lock:
            self._file.write(line)
            self.history.add(record)


def read(path: Path) -> History:
    """Read a history; raises ConfigError that names an invalid line."""
    history = History()
    for record in records(path):
        history.add(record)
    return history


def records(path: Path) -> Iterator[Record]:
    """Yield the records of a file; raises ConfigError that names an invalid line."""
    try:
        with path.open() as file:
            for number, line in enumerate(file, start=1):
                yield _record(path, number, line)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error


def decode(line: bytes) -> Record:
    """Return the record in one line of a history; raises pydantic's ValidationError."""
    return _READER.validate_json(line)


def _record(path: Path, number: int, line: str) -> Record:
    try:
        return _READER.validate_json(line)
    except ValidationError as error:
        raise ConfigError(f"{path}, line {number}: {error.errors()[0]['msg']}") from error
