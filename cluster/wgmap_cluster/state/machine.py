"""The state machine that the replicated log drives, and its newest changes."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import chain

import msgspec

from wgmap_cluster.log.interface import CannotApplyError
from wgmap_cluster.state import (
    audit,
    cluster,
    commands,
    instances,
    invitations,
    peers,
    registration,
    restore,
    servers,
)
from wgmap_cluster.state.commands import Applied, Done, Reason, Refused, RefusedError
from wgmap_cluster.state.rows import Row, pack, unpack
from wgmap_cluster.state.state import State

SNAPSHOT_FORMAT = 4
PIECE_BYTES = 64 * 1024
MAX_ROWS = 200_000  # of changes that are kept; the oldest go
# What is possible while a backup is being restored.
DURING_RESTORE = (
    *(commands.RestoreBegin, commands.RestoreRows, commands.RestoreEnd),
    *(commands.Expire, commands.SetServer, commands.RemoveServer),
)
RULES: Mapping[type, Callable[..., Applied]] = {
    commands.Bootstrap: cluster.bootstrap,
    commands.SetServer: servers.set_server,
    commands.RemoveServer: servers.remove_server,
    commands.SetInstance: instances.set_instance,
    commands.Enrol: peers.enrol,
    commands.SetPeer: peers.set_peer,
    commands.Revoke: peers.revoke,
    commands.Register: registration.register,
    commands.Renew: registration.seen,
    commands.Expire: registration.expire,
    commands.RestoreBegin: restore.begin,
    commands.RestoreRows: restore.rows,
    commands.RestoreEnd: restore.end,
    commands.Note: audit.note,
    commands.Invite: invitations.invite,
    commands.Join: invitations.join,
    commands.Withdraw: invitations.withdraw,
}
_HEAD = msgspec.msgpack.Decoder(tuple[int, int, int])  # format, index, version of the rows


class SnapshotError(ValueError):
    """The bytes are no snapshot of this version."""


class ChangeSet(msgspec.Struct, frozen=True):
    """What commands changed: rows, in order, as of the last one's index."""

    index: int
    rows: Sequence[Row]


class Changes:
    """The rows that the last commands changed, kept once: who follows is an index in the log."""

    def __init__(self) -> None:
        self.index = 0  # of the last command that was applied
        self._count = 0
        self._base = 0  # everything behind it is there
        self._rows: dict[int, tuple[Row, ...]] = {}
        self._waiting = set[Callable[[], None]]()

    def add(self, index: int, rows: tuple[Row, ...]) -> None:
        """Keep what a command changed, perhaps nothing."""
        self.index = index
        if rows:
            self._rows[index] = rows
            self._count += len(rows)
        while self._count > MAX_ROWS:
            self._base += 1
            self._count -= len(self._rows.pop(self._base, ()))
        self._wake()

    def restart(self, index: int) -> None:
        """Forget all: the state was replaced as a whole, and is as of ``index``."""
        self.index = self._base = index
        self._rows, self._count = {}, 0
        self._wake()

    def since(self, index: int, most: int = 1) -> ChangeSet | None:
        """Return what changed after an index: of one command, or of several with ``most`` rows.

        None where some of it is no longer here, and for an index below 0: then the whole state is
        to be looked at, as of the present index.
        """
        if index < self._base:
            return None
        rows: list[Row] = []
        while index < self.index and len(rows) < most:
            index += 1
            rows += self._rows.get(index, ())
        return ChangeSet(index, rows)

    def once(self, callback: Callable[[], None]) -> None:
        """Call back once when there is more, however often this is asked; at times there is not."""
        self._waiting.add(callback)

    def _wake(self) -> None:
        """Have everybody who waits look again."""
        while self._waiting:
            self._waiting.pop()()


class Machine:
    """Implements ``raft.interface.StateMachine``.

    ``state`` is for reading, ``changes`` for who follows it; nobody is called back.
    """

    def __init__(self) -> None:
        """Start with an empty state."""
        self.state = State()
        self.changes = Changes()

    @property
    def index(self) -> int:
        """The index in the log of the last command that was applied."""
        return self.changes.index

    def apply(self, index: int, command: bytes) -> Done | Refused:
        """Apply one committed command; returns what came of it.

        Total, but for a command of a newer version: that raises CannotApplyError, for others
        apply it.
        """
        rows: tuple[Row, ...] = ()
        result: Done | Refused
        try:
            applied = decide(self.state, commands.decode(command))
            rows, result = applied.rows, Done(applied.subjects)
        except commands.NewerCommandError as error:
            raise CannotApplyError(str(error)) from error
        except commands.CommandError as error:
            result = Refused(Reason.BAD_COMMAND, str(error))
        except RefusedError as error:
            result = error.refused
        for row in rows:
            self.state.put(row)
        self.changes.add(index, rows)
        return result

    def snapshot(self) -> Iterable[bytes]:
        """Copy the tables (shallow) now; the pieces may be drawn later, in another thread."""
        return _snapshot_pieces(self.index, self.copies())

    def copies(self) -> list[list[Row]]:
        """Return all rows as they are now, table by table."""
        return [list(table.values()) for table in self.state.tables]

    def restore(self, pieces: Iterator[bytes]) -> None:
        """Replace the whole state; raises SnapshotError and then changes nothing."""
        state = State()
        try:
            form, index, version = _HEAD.decode(next(pieces, b""))
            if form != SNAPSHOT_FORMAT:
                raise SnapshotError(f"format {form}; this version reads {SNAPSHOT_FORMAT}")
            commands.require_readable(version, "a snapshot")
            for piece in pieces:
                for row in unpack(piece):
                    state.put(row)
        except commands.NewerCommandError as error:
            raise SnapshotError(str(error)) from error
        except msgspec.DecodeError as error:
            raise SnapshotError(f"not a snapshot: {error}") from error
        self.state = state
        self.changes.restart(index)


class Copy(Machine):
    """A machine of another process: it gets the rows that commands changed, not the commands."""

    def __init__(self) -> None:
        """Start with an empty state."""
        super().__init__()
        self._next: State | None = None  # being filled; until then the present one stays

    def break_off(self) -> None:
        """Forget rows that did not all come."""
        self._next = None

    def put(
        self, index: int, rows: tuple[Row, ...], *, begins: bool = False, ends: bool = False
    ) -> None:
        """Take rows as of an index; between ``begins`` and ``ends`` all come again."""
        if begins:
            self._next = State()
        state = self._next or self.state
        for row in rows:
            state.put(row)
        if self._next is None:
            self.changes.add(index, rows)
        elif ends:
            self.state, self._next = self._next, None
            self.changes.restart(index)


def _snapshot_pieces(index: int, tables: list[list[Row]]) -> Iterator[bytes]:
    # The rows' version, not this server's: until a new field is used, older servers can follow.
    version = commands.version_of_rows(chain.from_iterable(tables))
    yield msgspec.msgpack.encode((SNAPSHOT_FORMAT, index, version))
    yield from pack(chain.from_iterable(tables), PIECE_BYTES)


def decide(state: State, command: commands.Command) -> Applied:
    """Return what a command does to a state, which is not touched; raises RefusedError."""
    if not state.cluster.id and not isinstance(command, commands.Bootstrap):
        raise RefusedError(Reason.NOT_FOUNDED)
    if state.cluster.restoring and not isinstance(command, DURING_RESTORE):
        raise RefusedError(Reason.RESTORING)
    return RULES[type(command)](state, command)


def digest(tables: Iterable[Iterable[Row]]) -> bytes:
    """Return 32 bytes that are equal for the same rows, in whatever order."""
    rows = (msgspec.msgpack.encode(row) for table in tables for row in table)
    total = sum(int.from_bytes(sha256(row).digest()) for row in rows)
    return (total % (1 << 256)).to_bytes(32)
