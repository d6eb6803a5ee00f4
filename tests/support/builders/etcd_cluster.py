"""Real logs on a real etcd, with all servers in the test's process."""

import asyncio
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from support.builders.log_cluster import LogCluster
from support.waiting import TIMEOUT_S, eventually
from wgmap_chaos.faults import processes
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_cluster.config import EtcdSection
from wgmap_cluster.log.etcd import keys, oneshot
from wgmap_cluster.log.etcd.log import EtcdLog
from wgmap_cluster.log.interface import Outcome, Proposal

CLUSTER_ID = b"sixteen-byte-id!"


@dataclass
class ListRoster:
    name: str
    servers: list[str]
    cluster_id: bytes = field(default=CLUSTER_ID)

    def names(self) -> list[str]:
        return self.servers

    def is_removed(self) -> bool:
        return self.name not in self.servers


class PatientLog(EtcdLog):
    """A log whose default deadlines are so long that a slow machine fails no test."""

    async def propose(self, command: bytes, deadline_s: float = TIMEOUT_S) -> Proposal:
        return await super().propose(command, deadline_s)

    async def read_barrier(self, deadline_s: float = TIMEOUT_S) -> int | None:
        return await super().read_barrier(deadline_s)

    async def ask(self, name: str, request: bytes, deadline_s: float = TIMEOUT_S) -> bytes | None:
        return await super().ask(name, request, deadline_s)


class Cluster(LogCluster[EtcdLog]):
    """Map servers that share a new key prefix in etcd. Call ``found`` before ``start``."""

    def __init__(self, base: Path, count: int, etcd: EtcdCluster) -> None:
        super().__init__(base, count)
        self.etcd = etcd
        self.prefix = f"/wgmap-{secrets.token_hex(4)}/"
        self.settings = EtcdSection.model_validate(etcd.settings(self.prefix))

    async def found(self, cluster_id: bytes = CLUSTER_ID) -> None:
        await oneshot.write_first_entry(self.settings, cluster_id)

    async def _start(self, name: str) -> None:
        state_dir = self.base / name
        state_dir.mkdir(exist_ok=True)
        machine = self.machines[name] = self.new_machine()
        self.logs[name] = PatientLog(
            ListRoster(name, self.names),
            self.settings,
            state_dir,
            machine,
            on_fatal=lambda error: self.failures.update({name: error}),
        )
        await self.logs[name].start()

    async def settled(self) -> None:
        for log in self.logs.values():
            assert await log.read_barrier() is not None, log.status()

    async def lose_quorum(self, keep: str) -> None:
        assert keep in self.logs
        for member in self.etcd.members:
            member.freeze()
        # Some threads may go on answering well after the signal.
        pids = [pid for member in self.etcd.members if (pid := member.pid)]
        await eventually(lambda: all(map(processes.is_stopped, pids)))

    async def regain_quorum(self) -> None:
        for member in self.etcd.members:
            member.thaw()

    async def compact(self) -> None:
        """Take snapshots until all present log entries are deleted."""
        log = next(iter(self.logs.values()))
        for _ in range(keys.KEPT_GENERATIONS):
            await self.settled()
            await eventually(log.take_snapshot)  # It fails until the last one has been seen.

    async def commit(self, name: str, *commands: bytes) -> None:
        for command in commands:
            proposal = await self.logs[name].propose(command)
            assert proposal.outcome is Outcome.APPLIED, proposal

    async def ctl(self, *arguments: str) -> str:
        return await asyncio.to_thread(self.etcd.ctl, *arguments)

    def problems(self, name: str) -> str:
        """Return a server's problems and their fixes as one text."""
        return "\n".join(f"{what}: {fix}" for what, fix in self.logs[name].status().problems)
