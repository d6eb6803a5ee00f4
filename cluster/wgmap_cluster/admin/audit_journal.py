"""Writes each entry of the audit trail to this server's journal, whichever server made it.

The entries come from the table, and a file has the number of the last entry written. So a restart
loses no entry, and a crash at most repeats a few.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec

from wgmap.daemon.log import Logger
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Audit

FILE = "audit-position.json"  # in the state directory
POLL_S = 1.0
ENTRIES_PER_BATCH = 100  # API requests are served between batches.
_LOG = Logger("audit")


class _Position(msgspec.Struct, frozen=True):
    trail: bytes = b""  # A new cluster and a restore each begin another trail.
    number: int = 0


class AuditJournal:
    """Copies audit entries to the server's journal, from where the previous process stopped."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        """Load the position of the last audit entry that was written to the journal.

        Without a valid file in ``directory``, the whole audit trail will be written.
        """
        self._machine = machine
        self._path = directory / FILE
        self._position = _Position()
        with suppress(OSError, msgspec.DecodeError):
            self._position = msgspec.json.decode(self._path.read_bytes(), type=_Position)

    async def run(self) -> NoReturn:
        """Write new audit entries to the server's journal until cancelled."""
        while True:
            await self.catch_up()
            await asyncio.sleep(POLL_S)

    async def catch_up(self) -> None:
        """Write all new audit entries to the server's journal, and save how far it got."""
        saved = self._position
        while self._write_batch():  # noqa: ASYNC110  # The sleep only yields between batches.
            await asyncio.sleep(0)
        if self._position != saved:
            text = msgspec.json.encode(self._position).decode()
            await asyncio.to_thread(state_dir.write, self._path, text, durable=False)

    def _write_batch(self) -> bool:
        state = self._machine.state
        if state.cluster.restoring:
            return False
        trail = state.cluster.id + state.cluster.restored_from
        after = self._position.number if trail == self._position.trail else 0
        rows = state.audit_trail(after).first(ENTRIES_PER_BATCH)
        for row in rows:
            _write(row)
            self._position = _Position(trail, row.number)
        return bool(rows)


def _write(row: Audit) -> None:
    _LOG.info(
        "entry",
        number=row.number,
        time=row.wall,
        server=row.server,
        operator=row.operator,
        client=row.address,
        tenant=row.tenant_name,
        action=row.action,
        subject=row.subject,
        detail=row.detail,
    )
