"""Backup of the state from any server, and its restore into an empty cluster."""

import asyncio
import ipaddress
from collections.abc import Iterable

from wgmap.addresses import prefix_to_bytes
from wgmap.config import KeyField
from wgmap.daemon.log import Log
from wgmap.errors import ConfigError, UnavailableError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin import backup
from wgmap_cluster.admin.backup import Head, Keys, Rows
from wgmap_cluster.admin.requests import Do, Pieces, RestoreOptions, parse
from wgmap_cluster.admin.views import RestoredView
from wgmap_cluster.config import ServerSection
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.commands import (
    Command,
    Done,
    Note,
    Origin,
    Reason,
    RestoreBegin,
    RestoreEnd,
    RestoreRows,
)
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Row, pack
from wgmap_cluster.state_dir import CONTROL_KEY, MESH_KEY, load_key
from wgmap_cluster.stream.proposer import UpgradeRequiredError

MAX_BACKUPS = 2  # at one time: each holds a copy of the tables while its reader is slow
BARRIER_S = 2.0
ATTEMPTS = 10  # of one piece of a restore; each is proposed for 1.5 s
RETRY_S = 0.2
MAX_LINE = 1 << 20  # of a restore's options
_LOG = Log("replica.archive")


class Archive:
    """Backups and restores through one server."""

    def __init__(self, server: ServerSection, machine: Machine, log: OperatorsLog, do: Do) -> None:
        self._name, self._state_dir = server.name, server.state_dir
        self._machine, self._log, self._do = machine, log, do
        self._backups = 0

    async def backup(self, origin: Origin, encrypt_to: KeyField | None = None) -> Pieces:
        """Take a backup; sealed to an operator's key it holds this server's keys.

        It has all that was acknowledged before, the secrets of plain LISP clients too: the audit
        trail, also the one in the backup, says who took it.
        """
        if self._backups >= MAX_BACKUPS:
            raise UnavailableError(f"{MAX_BACKUPS} backups are being taken already")
        self._backups += 1
        try:
            if await self._log.read_barrier(BARRIER_S) is None:
                raise UnavailableError(
                    "no quorum of servers: a backup might lack what was acknowledged"
                )
            cluster = self._machine.state.cluster
            if not cluster.id or cluster.restoring:
                raise UnavailableError(str(Reason.RESTORING if cluster.id else Reason.NOT_FOUNDED))
            sealed = None if encrypt_to is None else self._sealed(encrypt_to)
            await self._note_backup(origin, encrypt_to)
            state, index = self._machine.state, self._machine.index
            for piece in backup.write(state, index, origin.wall, self._name, sealed):
                yield piece
        finally:
            self._backups -= 1

    async def _note_backup(self, origin: Origin, encrypt_to: PublicKey | None) -> None:
        keys_of = f"with the keys of {self._name}, sealed to {encrypt_to}"
        detail = "without the servers' keys" if encrypt_to is None else keys_of
        try:
            await self._do(Note("backup", self._name, detail, origin))
        except UpgradeRequiredError as error:
            # While servers are upgraded, or one is down, a backup matters more than its row.
            _LOG.warning(
                "a backup is not in the audit trail", operator=origin.operator, reason=error
            )

    def _sealed(self, to: PublicKey) -> Keys:
        private = {
            name: load_key(self._state_dir, name).reveal() for name in (CONTROL_KEY, MESH_KEY)
        }
        cluster_id = self._machine.state.cluster.id
        return Keys(self._name, backup.seal(private, to, cluster_id, self._name))

    async def restore(self, pieces: Pieces, origin: Origin) -> RestoredView:
        """Put a backup into an empty cluster: a line of JSON, then the backup.

        The same request again continues where it was broken off. ConflictError where this cluster
        is not empty; BackupError for what is no whole backup, and then it may be in partly: no
        agent can register until a restore has come to its end.
        """
        line, rest = await _first_line(pieces)
        options = parse(line, RestoreOptions)
        digest = bytes.fromhex(options.digest)
        reader = backup.Reader()
        rows = backup.Restoring(self._machine.state.cluster.clock, options.revoke)
        number = there = 0  # rows go in numbered pieces, some of which may be in from before

        async def put(some: Iterable[Row]) -> None:
            nonlocal number
            for data in pack(some, backup.ROWS_BYTES):
                number += 1
                if number > there:
                    await self._insist(RestoreRows(digest, number, data))

        while rest:
            for frame in reader.feed(rest):
                if isinstance(frame, Head):
                    control = prefix_to_bytes(_network(frame.control_prefix))
                    there = (await self._insist(RestoreBegin(digest, control, origin))).count
                elif isinstance(frame, Rows):
                    await put(rows.rows(frame.rows()))
            rest = await anext(pieces, b"")
        head = reader.finish()
        await put(rows.finish())
        detail = f"backup of {head.cluster_id.hex()} at {head.index} of {head.wall}"
        await self._insist(RestoreEnd(digest, number, detail[:256], origin))
        return self._restored(head, rows.met, sorted(set(options.revoke) - rows.met))

    async def _insist(self, command: Command) -> Done:
        """Propose a piece again until its end is known; each takes effect once."""
        for _ in range(ATTEMPTS - 1):
            try:
                return await self._do(command)
            except UnavailableError:
                await asyncio.sleep(RETRY_S)
        return await self._do(command)

    def _restored(self, head: Head, revoked: set[str], unknown: list[str]) -> RestoredView:
        state = self._machine.state
        present = {name: row.control_key for name, row in state.servers.items()}
        counts = state.counts()
        return {
            "cluster_id": state.cluster.id.hex(),
            "backup_of": head.cluster_id.hex(),
            "backup_time": head.wall,
            "backup_index": head.index,
            "peers": counts.peers,
            "mappings": counts.mappings,
            "revoked": sorted(revoked),
            "not_in_backup": unknown,
            "servers_missing": [name for name, _ in head.servers if name not in present],
            "servers_rekeyed": [
                name for name, key in head.servers if present.get(name, key) != key
            ],
        }


async def _first_line(pieces: Pieces) -> tuple[bytes, bytes]:
    data = b""
    async for piece in pieces:
        data += piece
        line, end, rest = data.partition(b"\n")
        if end:
            return line, rest or await anext(pieces, b"")
        if len(data) > MAX_LINE:
            break
    raise ConfigError("a restore begins with a line of JSON")


def _network(text: str) -> ipaddress.IPv6Network:
    try:
        return ipaddress.IPv6Network(text)
    except ValueError as error:
        raise backup.BackupError(f"the control prefix of the backup: {error}") from error
