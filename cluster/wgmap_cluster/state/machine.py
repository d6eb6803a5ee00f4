"""The state machine that the replicated log drives, its snapshots, and its recent changes."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import sha256
from itertools import chain

import msgspec

from wgmap_cluster.log.interface import CannotApplyError
from wgmap_cluster.state import (
    audit,
    cluster,
    commands,
    events,
    gateways,
    holding,
    invitations,
    life_cycle,
    peers,
    placements,
    policies,
    presence,
    quota,
    registration,
    restore,
    servers,
    signed_tenants,
    signing_keys,
    suspension,
    tenants,
    tokens,
    usage,
)
from wgmap_cluster.state.commands import Applied, Done, Reason, Refused, RefusedError
from wgmap_cluster.state.rows import Row, pack, unpack
from wgmap_cluster.state.state import State

SNAPSHOT_FORMAT = 5
PIECE_BYTES = 64 * 1024
MAX_ROWS = 200_000  # in the buffer of recent changes
MAX_BYTES = 8 << 20  # likewise, encoded: a tenant can make a row a hundred times the usual size
# The commands that are allowed while a backup is being restored.
DURING_RESTORE = (
    commands.RestoreBegin,
    commands.RestoreRows,
    commands.RestoreEnd,
    commands.Expire,
    commands.RetireServer,
    commands.SetEndpoints,
    commands.SetObserved,
    commands.RemoveServer,
)
# The commands that may change the peers of a shared gateway. No tenant can give them.
MANAGING = (commands.SetTenant, commands.DeleteTenant, commands.LeaveGateway, commands.RestoreRows)
RULES: Mapping[type, Callable[..., Applied]] = {
    commands.Bootstrap: cluster.bootstrap,
    commands.JoinServer: servers.join_server,
    commands.RetireServer: servers.retire_server,
    commands.SetEndpoints: servers.set_endpoints,
    commands.SetObserved: servers.set_observed,
    commands.RemoveServer: servers.remove_server,
    commands.RotateKey: signing_keys.rotate,
    commands.SetTenant: tenants.set_tenant,
    commands.SuspendTenant: suspension.suspend_tenant,
    commands.DeleteTenant: tenants.delete_tenant,
    commands.AddGateway: gateways.add_gateway,
    commands.SetGateway: gateways.set_gateway,
    commands.DeleteGateway: gateways.delete_gateway,
    commands.ReportSeat: gateways.report_seat,
    commands.PlaceTenant: gateways.place_tenant,
    commands.LeaveGateway: gateways.leave_gateway,
    commands.CreateToken: tokens.create_token,
    commands.RevokeToken: tokens.revoke_token,
    commands.PutPolicyPiece: policies.put_piece,
    commands.SetPolicy: policies.set_policy,
    commands.Enrol: peers.enrol,
    commands.SetPeer: peers.set_peer,
    commands.RecordReports: peers.record_reports,
    commands.Revoke: life_cycle.revoke,
    commands.SetSuspended: life_cycle.set_suspended,
    commands.DeletePeer: life_cycle.delete_peer,
    commands.Register: registration.register,
    commands.Hold: holding.hold,
    commands.Renew: registration.renew,
    commands.Expire: registration.expire,
    commands.SetPresence: presence.set_presence,
    commands.RecordUsage: usage.record_usage,
    commands.RestoreBegin: restore.begin,
    commands.RestoreRows: restore.rows,
    commands.RestoreEnd: restore.end,
    commands.Note: audit.note,
    commands.Invite: invitations.invite,
    commands.Join: invitations.join,
    commands.Withdraw: invitations.withdraw,
    commands.KeepInvitations: invitations.keep,
}
_HEADER = msgspec.msgpack.Decoder(tuple[int, int, int])  # format, index, version of the rows


class SnapshotError(ValueError):
    """The bytes are not a snapshot that this version can read."""


class ChangeSet(msgspec.Struct, frozen=True):
    """The rows that consecutive commands changed, in order, and the last command's index."""

    index: int
    rows: Sequence[Row]


class Changes:
    """A bounded buffer of recently changed rows. Each consumer keeps only its index in the log."""

    def __init__(self) -> None:
        self.index = 0  # of the last command that was applied
        self._count = 0
        self._bytes = 0
        self._base = 0  # all changes after this index are in the buffer
        self._rows: dict[int, tuple[Row, ...]] = {}
        self._waiting = set[Callable[[], None]]()

    def add(self, index: int, rows: tuple[Row, ...]) -> None:
        """Store the rows, if any, that a command changed, and drop the oldest beyond a limit."""
        self.index = index
        if rows:
            self._rows[index] = rows
            self._count += len(rows)
            self._bytes += len(msgspec.msgpack.encode(rows))
        while self._count > MAX_ROWS or self._bytes > MAX_BYTES:
            self._base += 1
            if dropped := self._rows.pop(self._base, ()):
                self._count -= len(dropped)
                self._bytes -= len(msgspec.msgpack.encode(dropped))
        self._wake()

    def restart(self, index: int) -> None:
        """Empty the buffer, because the whole state was replaced by the state at ``index``."""
        self.index = index
        self._base = index
        self._rows = {}
        self._count = 0
        self._bytes = 0
        self._wake()

    def since(self, index: int, min_rows: int = 1) -> ChangeSet | None:
        """Return the changes after ``index``: whole commands, until ``min_rows`` is reached.

        Returns None if some of them have been dropped, or if ``index`` is negative. The consumer
        must then read the whole state, as of the current index.
        """
        if index < self._base:
            return None
        rows: list[Row] = []
        while index < self.index and len(rows) < min_rows:
            index += 1
            rows += self._rows.get(index, ())
        return ChangeSet(index, rows)

    def once(self, callback: Callable[[], None]) -> None:
        """Call back once at the next command or restart, even if it changes no row.

        Registering the same callback again has no effect.
        """
        self._waiting.add(callback)

    def _wake(self) -> None:
        """Call and forget all waiting callbacks."""
        while self._waiting:
            self._waiting.pop()()


class Machine:
    """Implements ``log.interface.StateMachine``.

    Other components read ``state``, and follow ``changes`` at their own pace.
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
        """Apply one committed command and return its result.

        Invalid commands are refused. Only a command of a newer version raises CannotApplyError:
        other servers apply it, so this one must stop.
        """
        rows: tuple[Row, ...] = ()
        result: Done | Refused
        try:
            decoded = commands.decode(command)
            applied = decide(self.state, decoded)
        except commands.NewerCommandError as error:
            raise CannotApplyError(str(error)) from error
        except commands.CommandError as error:
            result = Refused(Reason.BAD_COMMAND, str(error))
        except RefusedError as error:
            result = error.refused
        else:
            for row in applied.rows:
                self.state.put(row)
            rows = (*applied.rows, *events.store(self.state, decoded, applied.rows))
            result = Done(applied.subjects)
        self.changes.add(index, rows)
        return result

    def snapshot(self) -> Iterable[bytes]:
        """Copy the tables now, and return pieces that another thread may encode later."""
        return _snapshot_pieces(self.index, self.copies())

    def copies(self) -> list[list[Row]]:
        """Return a shallow copy of the rows of each table."""
        return [list(table.values()) for table in self.state.tables]

    def load(self, pieces: Iterator[bytes]) -> Callable[[], None]:
        """Read a snapshot in any thread, and return the function that makes it the state.

        Raises SnapshotError.
        """
        state = State()
        try:
            snapshot_format, index, version = _HEADER.decode(next(pieces, b""))
            if snapshot_format != SNAPSHOT_FORMAT:
                detail = f"format {snapshot_format}; this version reads {SNAPSHOT_FORMAT}"
                raise SnapshotError(detail)
            commands.require_readable(version, "a snapshot")
            for piece in pieces:
                for row in unpack(piece):
                    state.put(row)
        except commands.NewerCommandError as error:
            raise SnapshotError(str(error)) from error
        except msgspec.DecodeError as error:
            raise SnapshotError(f"not a snapshot: {error}") from error
        return partial(self._install, state, index)

    def _install(self, state: State, index: int) -> None:
        self.state = state
        self.changes.restart(index)


class Copy(Machine):
    """The state in another process, which receives changed rows instead of commands."""

    def __init__(self) -> None:
        """Start with an empty state."""
        super().__init__()
        self._incoming: State | None = None  # replaces ``state`` once it is complete

    def abort_full_copy(self) -> None:
        """Discard an incomplete transfer of the whole state."""
        self._incoming = None

    def put(
        self, index: int, rows: tuple[Row, ...], *, begins: bool = False, ends: bool = False
    ) -> None:
        """Store rows as of ``index``. From ``begins`` to ``ends`` they replace the whole state."""
        if begins:
            self._incoming = State()
        state = self._incoming or self.state
        for row in rows:
            state.put(row)
        if self._incoming is None:
            self.changes.add(index, rows)
        elif ends:
            self.state = self._incoming
            self._incoming = None
            self.changes.restart(index)


def _snapshot_pieces(index: int, tables: list[list[Row]]) -> Iterator[bytes]:
    # The header has the version that the rows need, rather than this server's version. Older
    # servers can thus read the snapshot until a new field is used.
    version = commands.version_of_rows(chain.from_iterable(tables))
    yield msgspec.msgpack.encode((SNAPSHOT_FORMAT, index, version))
    yield from pack(chain.from_iterable(tables), PIECE_BYTES)


def decide(state: State, command: commands.Command) -> Applied:
    """Return the rows that a command changes, without changing the state; raises RefusedError."""
    if not state.cluster.id and not isinstance(command, commands.Bootstrap):
        raise RefusedError(Reason.NOT_FOUNDED)
    if state.cluster.restoring and not isinstance(command, DURING_RESTORE):
        raise RefusedError(Reason.RESTORING)
    origin: commands.Origin | None = getattr(command, "origin", None)
    if origin is not None and origin.token is not None and state.token(origin.token) is None:
        raise RefusedError(Reason.TOKEN_REVOKED)
    if origin is not None and origin.person and tokens.has_lost_tenant(state, origin.person):
        raise RefusedError(Reason.TOKEN_REVOKED, "its tenant was deleted")
    tenant = suspension.acting_tenant(state, command)
    if tenant is not None:
        suspension.check_tenant(state, tenant)
    applied = RULES[type(command)](state, command)
    if tenant is not None:
        suspension.check_rows(state, applied.rows)
    if state.gateways and not isinstance(command, MANAGING):
        placements.check_rows(state, applied.rows, by_tenant=tenant is not None)
    if origin is not None:  # The other commands come from agents, servers or a backup.
        signed_tenants.check_rows(state, applied.rows, origin)
    if not state.cluster.restoring:  # A backup may have a tenant whose limit was lowered.
        quota.check(state, applied.rows)
    return applied


def digest(tables: Iterable[Iterable[Row]]) -> bytes:
    """Return a 32-byte hash of rows that does not depend on their order."""
    rows = (msgspec.msgpack.encode(row) for table in tables for row in table)
    total = sum(int.from_bytes(sha256(row).digest()) for row in rows)
    return (total % (1 << 256)).to_bytes(32)
