"""``EtcdLog``: the implementation of ``ReplicatedLog`` on etcd."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from wgmap.daemon.metrics.histogram import Buckets
from wgmap.errors import first_error
from wgmap_cluster.config import EtcdSection
from wgmap_cluster.log.etcd import diagnosis, position, snapshots
from wgmap_cluster.log.etcd.client import Client
from wgmap_cluster.log.etcd.exchange import Exchange
from wgmap_cluster.log.etcd.keys import Keys
from wgmap_cluster.log.etcd.proposals import Proposals
from wgmap_cluster.log.etcd.watcher import StoppedError, Watcher
from wgmap_cluster.log.interface import (
    NOT_RUNNING,
    LogError,
    LogStatus,
    Outcome,
    Problem,
    Proposal,
    StateMachine,
    TemporaryError,
    check_command,
    check_note,
)

# A snapshot is due when the log since the last one exceeds both this size and a part of the last.
SNAPSHOT_BYTES = 1024 * 1024
SNAPSHOT_DIVISOR = 2  # Each byte of the log adds up to this many of snapshots to etcd's history.
HOUSEKEEPING_S = 0.5


class Roster(Protocol):
    """The map servers of the cluster, as the replicated state lists them. etcd has no such list."""

    @property
    def name(self) -> str:
        """The name of this server."""

    @property
    def cluster_id(self) -> bytes:
        """The ID of this server's cluster."""

    def names(self) -> Collection[str]:
        """Return the names of all servers."""

    def is_removed(self) -> bool:
        """Return whether the replicated state no longer lists this server as a member."""


class EtcdLog:
    """One server of the replicated log. ``ReplicatedLog`` documents the public methods.

    Of the servers that can both write and watch, the one with the first name is the leader. Two
    leaders at once do no harm.

    ``on_fatal`` is called once if the log cannot continue, and the process must then exit. No
    failure of etcd is fatal, because this server's memory may have the only copy of the state.
    """

    def __init__(
        self,
        roster: Roster,
        settings: EtcdSection,
        state_dir: Path,
        machine: StateMachine,
        *,
        on_fatal: Callable[[LogError], None],
        snapshot_bytes: int = SNAPSHOT_BYTES,
    ) -> None:
        self._roster = roster
        self._settings = settings
        self._state_dir = state_dir
        self._machine = machine
        self._on_fatal = on_fatal
        self._snapshot_bytes = snapshot_bytes
        self._keys = Keys(settings.prefix, roster.cluster_id)
        self._client = Client(settings)
        self._watcher = Watcher(self._client, self._keys, machine, self)
        self._proposals = Proposals(self._client, self._keys, self._watcher)
        self._exchange = Exchange(roster.name, self._client, self._keys, self._watcher)
        self._probes = diagnosis.Probes(settings, self._keys)
        self._task: asyncio.Task[None] | None = None  # None while the log is not running
        self._leader: str | None = None
        self._term = 0
        self._snapshots_written = 0

    async def start(self) -> None:
        """Start watching etcd, without waiting until it is reachable."""
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Disconnect. Idempotent."""
        if (task := self._task) is not None:
            task.cancel()
            await asyncio.wait([task])
        self._task = None
        await self._client.close()

    async def _run(self) -> None:
        saved = position.load(self._state_dir)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._watcher.run(saved))
                tasks.create_task(self._proposals.run())
                tasks.create_task(self._exchange.run())
                tasks.create_task(self._probes.run())
                tasks.create_task(self._keep_snapshots())
                tasks.create_task(self._keep_position(saved))
        except ExceptionGroup as group:
            error = first_error(group)
            if not isinstance(error, LogError):
                self._on_fatal(TemporaryError("a bug in the log; see the traceback"))
                raise
            self._on_fatal(error)
        finally:
            self._task = None
            self._watcher.stop()
            self._proposals.abandon(NOT_RUNNING)

    async def _keep_position(self, saved: position.Position) -> None:
        try:
            while True:
                await asyncio.sleep(HOUSEKEEPING_S)
                saved = self._save_position(saved)
        finally:
            self._save_position(saved)

    def _save_position(self, saved: position.Position) -> position.Position:
        current = self._watcher.position
        if current.entries <= saved.entries or self._watcher.loss or not self._watcher.is_verified:
            return saved
        position.save(self._state_dir, current)
        return current

    async def _keep_snapshots(self) -> None:
        while True:
            await asyncio.sleep(HOUSEKEEPING_S)
            limit = max(self._snapshot_bytes, self._watcher.snapshot.size // SNAPSHOT_DIVISOR)
            if self._watcher.log_bytes > limit and self.status().leader == self._roster.name:
                await self.take_snapshot()

    async def take_snapshot(self) -> bool:
        """Write a snapshot now, and return whether it has become the current one."""
        watcher = self._watcher
        await watcher.wait_until_current()
        state = self._machine.snapshot()
        is_written = await snapshots.write(
            self._client, self._keys, state, watcher.position, watcher.generation
        )
        self._snapshots_written += is_written
        return is_written

    # The methods of watcher.Listener.

    def on_entry(self, key: str, results: Sequence[Proposal]) -> None:
        """Pass the results of an applied log entry's commands to the callers that proposed them."""
        self._proposals.on_entry(key, results)

    def on_message(self, key: str, value: bytes) -> None:
        """Receive another server's heartbeat note, request or reply."""
        self._exchange.on_message(key, value)

    def is_removed(self) -> bool:
        """Return whether the replicated state no longer lists this server as a member."""
        return self._roster.is_removed()

    # The methods of ReplicatedLog.

    async def propose(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """Commit a command and wait until it is applied here. Raises ValueError if too large."""
        check_command(command)
        if self._task is None:
            return Proposal(Outcome.NOT_APPLIED, reason=NOT_RUNNING)
        if self._watcher.removed:
            return Proposal(Outcome.NOT_APPLIED, reason="this server was removed")
        if loss := self._watcher.loss:
            return Proposal(Outcome.NOT_APPLIED, reason=diagnosis.explain_loss(loss).what)
        return await self._proposals.propose(command, deadline_s)

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        """Wait until all entries committed before the call are applied here; None on timeout."""
        with suppress(TimeoutError, StoppedError):
            async with asyncio.timeout(deadline_s):
                return await self._watcher.read_barrier()
        return None

    def status(self) -> LogStatus:
        """Return the current state of the log."""
        others = {name: self._exchange.status_of(name) for name in sorted(self._roster.names())}
        others.pop(self._roster.name, None)
        leader = None
        if self._is_writable():
            leader = min((self._roster.name, *filter(self._exchange.can_lead, others)))
        if leader != self._leader:
            self._leader = leader
            self._term += 1
        return LogStatus(
            leader,
            self._term,
            self._watcher.position.commands,
            others,
            removed=self._watcher.removed,
            problems=self._problems(),
            is_replaying=self._watcher.is_replaying,
        )

    def _is_writable(self) -> bool:
        """Return whether this server's heartbeats return through etcd: writes and watch work."""
        is_connected = self._exchange.status_of(self._roster.name).connected
        return is_connected and not self._watcher.loss and not self._watcher.removed

    def _problems(self) -> tuple[Problem, ...]:
        if self._watcher.loss:
            return (diagnosis.explain_loss(self._watcher.loss),)
        if self._is_writable():
            return tuple(self._probes.warnings())
        if error := self._client.recent_error():
            return (diagnosis.explain(self._settings, error, self._probes.expiry),)
        what = "this server has not caught up with etcd yet"
        return (Problem(what, "if this lasts, check the load and the disks of etcd"),)

    def histograms(self) -> dict[str, Buckets]:
        """Return latency histograms by name (``etcd_txn``)."""
        return {"etcd_txn": self._client.durations.snapshot()}

    def stats(self) -> dict[str, int]:
        """Return gauges and counters by name; empty while the log is not running."""
        if self._task is None:
            return {}
        watcher = self._watcher
        expiry = self._probes.expiry
        return {
            "is_leader": int(self.status().leader == self._roster.name),
            "applied_index": watcher.position.commands,
            "log_bytes": watcher.log_bytes,
            "snapshot_bytes": watcher.snapshot.size,
            "snapshots_written": self._snapshots_written,
            "etcd_writable": int(self._is_writable()),
            "etcd_history_lost": int(bool(watcher.loss)),
            "etcd_members_silent": len(self._probes.silent_members()),
            "etcd_failovers": self._client.failovers,
            **({"etcd_certificate_expiry_s": int(expiry.timestamp())} if expiry else {}),
            **watcher.counters,
        }

    def publish(self, note: bytes) -> None:
        """Set the status note that other servers see. Raises ValueError if it is too large."""
        check_note(note)
        self._exchange.note = note

    async def ask(self, name: str, request: bytes, deadline_s: float = 1.0) -> bytes | None:
        """Send a request to another map server through etcd, and return its reply.

        Returns None on a timeout or error, if the request is too large, or if too many are pending.
        """
        return await self._exchange.ask(name, request, deadline_s)

    def on_asked(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Set the handler for requests that are sent with ``ask``."""
        self._exchange.answer = answer
