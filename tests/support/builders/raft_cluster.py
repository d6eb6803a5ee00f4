"""A cluster of real Raft logs on loopback, all in the test's process."""

from collections.abc import Iterable
from functools import partial
from pathlib import Path

from support.builders.log_cluster import LogCluster
from support.ports import free_ports
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.interface import Proposal
from wgmap_cluster.log.raft.directory import FIRST_CONFIGURATION, SNAPSHOT_NAME, WAL_NAME
from wgmap_cluster.log.raft.disk import Disk
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.log.raft.membership import pack_members
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.wal import WriteAheadLog
from wgmap_cluster.log.voters import Member


def loopback_members(count: int) -> tuple[Member, ...]:
    """Return members ms1, ms2, ... on loopback."""
    ports = free_ports(count)
    return tuple(Member(f"ms{i + 1}", f"127.0.0.1:{port}") for i, port in enumerate(ports))


def found_together(state_dir: Path, members: Iterable[Member], disk: Disk | None = None) -> None:
    """Unless there is a log, write one in which all ``members`` vote from the start.

    Servers join one by one. Tests of the log skip those steps.
    """
    disk = disk or Disk()
    if disk.read(state_dir / WAL_NAME) is None and disk.read(state_dir / SNAPSHOT_NAME) is None:
        wal = WriteAheadLog(disk, state_dir / WAL_NAME)
        wal.append((pack_members(tuple(members)), FIRST_CONFIGURATION, 0))
        wal.sync()
        wal.close()


class PatientLog(RaftLog):
    """A log whose default deadlines are so long that a slow disk fails no test."""

    async def propose(self, command: bytes, deadline_s: float = TIMEOUT_S) -> Proposal:
        return await super().propose(command, deadline_s)

    async def read_barrier(self, deadline_s: float = TIMEOUT_S) -> int | None:
        return await super().read_barrier(deadline_s)

    async def ask(self, name: str, request: bytes, deadline_s: float = TIMEOUT_S) -> bytes | None:
        return await super().ask(name, request, deadline_s)


class Cluster(LogCluster[RaftLog]):
    """Servers on loopback."""

    def __init__(self, base: Path, count: int, settings: Settings | None = None) -> None:
        super().__init__(base, count)
        self.settings = settings
        self.members = loopback_members(count)
        self._founders = {member.name for member in self.members}  # until their first start

    async def _start(self, name: str) -> None:
        state_dir = self.base / name
        state_dir.mkdir(exist_ok=True)
        if name in self._founders:
            self._founders.remove(name)
            found_together(state_dir, self.members)
        machine = self.machines[name] = self.new_machine()
        log = PatientLog(
            name,
            self.members,
            state_dir,
            machine,
            settings=self.settings,
            on_fatal=lambda error: self.failures.update({name: error}),
        )
        await log.start()
        self.logs[name] = log

    async def settled(self) -> None:
        """Wait until all running servers have applied the whole log."""

        def applied() -> set[int]:
            return {log.status().applied for log in self.logs.values()}

        def last() -> int:
            return max(log.stats()["last_index"] for log in self.logs.values())

        await eventually(lambda: applied() == {last()})

    async def lose_quorum(self, keep: str) -> None:
        await self.stop(*(name for name in list(self.logs) if name != keep))

    async def regain_quorum(self) -> None:
        await self.start(*(name for name in self.names if name not in self.logs))

    async def compact(self) -> None:
        for log in self.logs.values():
            written = log.stats().get("snapshots_written", 0)
            log.take_snapshot()
            await eventually(partial(_has_written, log, written))


def _has_written(log: RaftLog, before: int) -> bool:
    return log.stats().get("snapshots_written", 0) > before
