"""Tentative writes to a ``State``, by which a command sees the rows of the commands before it."""

from typing import NamedTuple

from wgmap_cluster.log.interface import TemporaryError
from wgmap_cluster.state.event_index import FeedHeads
from wgmap_cluster.state.rows import Event, Row, Tombstone, table_of
from wgmap_cluster.state.state import State


class DamagedStateError(TemporaryError):
    """A bug has interrupted a write to the indexes. A restart builds them anew from the log."""


class _Undo(NamedTuple):
    row: Row  # the former row, or a tombstone if there was none
    heads: FeedHeads | None  # only for an event


class Transaction:
    """Writes rows tentatively, and rolls them back. It has no commit: only the log commits.

    Attributes:
        rows: The rows that were written and not rolled back, in order.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self.rows: list[Row] = []
        self._undo: list[_Undo] = []

    def put(self, row: Row) -> None:
        """Write a row or a tombstone. Raises DamagedStateError."""
        table = row.table if type(row) is Tombstone else table_of(type(row))
        key = row.key
        old = self.state.tables[table].get(key)
        subject = old or row
        heads = self.state.event_index.heads(subject.tenant) if type(subject) is Event else None
        self._write(row)
        self.rows.append(row)
        self._undo.append(_Undo(old or Tombstone(table, key), heads))

    def roll_back(self, savepoint: int = 0) -> None:
        """Roll back all rows but the first ``savepoint``. Raises DamagedStateError."""
        for row, heads in reversed(self._undo[savepoint:]):
            self._write(row)
            if heads is not None:
                self.state.event_index.restore(heads)
        del self._undo[savepoint:]
        del self.rows[savepoint:]

    def _write(self, row: Row) -> None:
        try:
            self.state.put(row)
        except Exception as error:
            problem = f"a bug in indexing a row of the table {type(row).__name__} ({error!r})"
            raise DamagedStateError(f"{problem}; the log is unharmed") from error
