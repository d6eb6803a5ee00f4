"""Each server's daily backups, in the folder ``backups`` of its state directory.

The files are the only record: a backup is due unless the link ``latest`` leads to a backup that is
less than a day old and belongs to the current series. So a restart neither skips nor repeats a
backup.
"""

import asyncio
import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path

from wgmap.daemon.log import Logger
from wgmap.errors import WgmapError
from wgmap_cluster.admin import backup, backup_store
from wgmap_cluster.admin.health import MIN_FREE_BYTES
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.state.machine import Machine

INTERVAL_S = 86400
CHECK_S = 1.0
RETRY_S = 600.0
_FILES = "????-??-??T??????Z-*.backup"  # the time and the series
_LOG = Logger("admin.backup")


class DailyBackups:
    """Writes the daily backup when it is due, and deletes the oldest backups."""

    def __init__(
        self, config: ServerConfig, machine: Machine, is_current: Callable[[], bool]
    ) -> None:
        """Prepare the daily backups of ``machine``'s state into the server's state directory.

        ``is_current`` returns whether a quorum confirms that state.
        """
        self._server = config.server
        self._settings = config.backup
        self._machine = machine
        self._is_current = is_current
        self._latest = config.server.state_dir / state_dir.LATEST_BACKUP
        self._folder = self._latest.parent

    async def run(self) -> None:
        """Take backups until cancelled, unless they are switched off."""
        while self._settings.keep:
            try:
                await self.take_if_due(datetime.now(UTC))
            except (OSError, WgmapError) as error:
                _LOG.warning("no backup was written", reason=str(error), retry_in_s=RETRY_S)
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(CHECK_S)

    async def take_if_due(self, time: datetime) -> None:
        """Take a backup if one is due and the state is complete. Raises OSError, WgmapError."""
        state = self._machine.state
        is_whole = state.cluster.id and not state.cluster.restoring and self._is_current()
        if not is_whole or not self._is_due(time):
            return
        encryption = backup.load_encryption(self._server, self._settings.encrypt_to)
        wall = time.isoformat(timespec="seconds")
        chunks = backup.write(state, self._machine.index, wall, self._server.name, encryption)
        path = self._folder / f"{time:%Y-%m-%dT%H%M%SZ}-{self._series()}.backup"
        await asyncio.to_thread(self._store, path, chunks, time.timestamp())
        _LOG.info("backup written", path=path)

    def _series(self) -> str:
        """Return the backup series: a label that changes with cluster, restore or recipient."""
        cluster = self._machine.state.cluster
        recipient = bytes(self._settings.encrypt_to or b"")
        kind = "encrypted" if recipient else "plain"
        return f"{zlib.crc32(cluster.id + cluster.restored_from + recipient):08x}-{kind}"

    def _is_due(self, time: datetime) -> bool:
        age_s = time.timestamp() - state_dir.backup_time(self._server.state_dir)
        # The age is negative after a wrong clock has been set back.
        return abs(age_s) >= INTERVAL_S or not self._latest.resolve().stem.endswith(self._series())

    def _store(self, path: Path, chunks: Iterable[bytes], unix_time: float) -> None:
        """Write a backup and make it the latest. Only then are older ones deleted."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        for unfinished in self._folder.glob(f".{_FILES}.*"):
            unfinished.unlink()
        backup_store.save(path, self._while_space_is_left(chunks))
        os.utime(path, (unix_time, unix_time))
        link = path.with_name(f".{path.name}.link")
        link.symlink_to(path.name)
        link.replace(self._latest)
        others = sorted(set(self._folder.glob(_FILES)) - {path}, reverse=True)
        for old in others[self._settings.keep - 1 :]:
            old.unlink()

    def _while_space_is_left(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield a backup's chunks; raise WgmapError before they fill space reserved for the log."""
        for chunk in chunks:
            free_bytes = state_dir.free_bytes(self._folder)
            if free_bytes is not None and free_bytes < MIN_FREE_BYTES:
                raise WgmapError(f"the disk of {self._folder} is almost full; free some space")
            yield chunk
