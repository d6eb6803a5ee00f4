"""Applies the entries in etcd to the state machine: list, then watch.

To *list* is to read the entries that this server lacks, as of one revision of etcd. To *watch* is
to have etcd stream the later ones.

One rule covers every irregularity, be it a failover, a compaction, silence or a missing event: list
again. Only a listing compares etcd with what this server has seen. If etcd has lost entries, the
server keeps its state, and neither reads nor writes until the right data is back. It must not
follow, because agents hold later versions, and revoked peers would return (ADR 11).
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing, suppress
from operator import attrgetter
from typing import Protocol

from aetcd import rpc

from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap_cluster.log.applying import apply_command
from wgmap_cluster.log.etcd import keys, snapshots
from wgmap_cluster.log.etcd.client import RETRY_S, Client, EtcdError
from wgmap_cluster.log.etcd.keys import HistoryError, Keys, Snapshot, Summary
from wgmap_cluster.log.etcd.position import Position
from wgmap_cluster.log.interface import CannotApplyError, LogError, Proposal, StateMachine

SILENCE_S = 2.0  # A working watch delivers at least this server's own note twice a second.
MAX_LAG_S = 1.0  # of the watch, behind an entry that a read barrier has seen
LOSS_RECHECK_S = 1.0
SLICE_S = 0.01  # of work between two iterations of the event loop
ENTRY_OVERHEAD_BYTES = 200  # the bytes that etcd stores for an entry beside its value
_LOG = Logger("etcd")


class StoppedError(Exception):
    """The watcher has stopped, so there is nothing to wait for."""


class Listener(Protocol):
    """The callbacks through which a ``Watcher`` reports applied entries and messages."""

    def on_entry(self, key: str, results: Sequence[Proposal]) -> None:
        """Handle the results of the commands of an entry that was just applied."""

    def on_message(self, key: str, value: bytes) -> None:
        """Handle a write to an etcd key outside the log: a server's heartbeat, request or reply."""

    def is_removed(self) -> bool:
        """Return whether the replicated state no longer lists this server in the cluster."""


class Watcher:
    """Applies the log in etcd to the state machine. Its public attributes are read-only."""

    def __init__(
        self, client: Client, layout: Keys, machine: StateMachine, listener: Listener
    ) -> None:
        self.position = Position()  # All entries up to here are applied.
        self.snapshot = Snapshot()
        self.generation = 0
        self.log_bytes = 0  # of the entries since the last snapshot
        self.is_current = False  # True from a successful listing until its watch ends
        self.is_replaying = True  # until the entries of the first listing are applied
        self.loss = ""  # the difference, while etcd does not hold the log that this server knows
        self.is_verified = False  # whether a listing has found the position saved before the start
        self.removed = False
        self.counters = Counter({"etcd_listings": 0, "snapshots_installed": 0})
        self._client = client
        self._keys = layout
        self._machine = machine
        self._listener = listener
        self._revision = 0  # All events up to this revision of etcd have been handled.
        self._awaited_revision = 0  # The watch's lag is measured against this one.
        self._awaited_since = 0.0
        self._slice_ends_at = 0.0
        self._progress = asyncio.Event()
        self._is_stopped = False
        self._watching: asyncio.Task[None] | None = None

    async def run(self, saved: Position) -> None:
        """Read and watch the log in etcd, and apply it, until this server leaves the cluster.

        ``saved`` is the log position that the previous run reached; it reveals lost entries.
        Raises LogError, perhaps in an ExceptionGroup.
        """
        while not self.removed:
            try:
                await self._list_or_prove_loss(saved)
            except EtcdError:
                continue
            except HistoryError as error:
                await self._on_loss(str(error))
                continue
            if self.loss:
                _LOG.info("etcd holds this server's log again")
            self.loss = ""
            self.is_verified = True
            self.removed = self._listener.is_removed()
            if not self.removed:
                async with asyncio.TaskGroup() as tasks:
                    self._watching = tasks.create_task(self._watch())
        _LOG.warning("this server was removed from the cluster")

    def list_again(self) -> None:
        """End the watch and resync, because an answer of etcd contradicts this server's state."""
        self.is_current = False
        if self._watching is not None:
            self._watching.cancel()

    def stop(self) -> None:
        """Wake all waiters with StoppedError, after ``run`` has ended."""
        self.is_current = False
        self._is_stopped = True
        self._report_progress()

    async def wait_until_current(self, revision: int = 0) -> None:
        """Wait until a watch runs and has passed etcd's ``revision``. Raises StoppedError."""
        while not self.is_current or self._revision < revision:
            if self._is_stopped:
                raise StoppedError
            await self._progress.wait()

    async def read_barrier(self) -> int:
        """Wait until all log entries now in etcd are applied here, and return the applied index.

        Raises StoppedError.
        """
        while True:
            await self.wait_until_current()
            known = self.position
            try:
                summary = await self._read_summary()
                self._check_summary(summary, known)
            except EtcdError:
                continue
            except HistoryError:
                self.list_again()
                continue
            self._limit_lag(summary.last_entry_revision)
            await self.wait_until_current(summary.last_entry_revision)
            if self.position.entries >= summary.entries:
                return self.position.commands
            self.list_again()  # The watch has dropped the last entry.

    def _limit_lag(self, latest_revision: int) -> None:
        """Resync by listing the entries again if the etcd watch lags too far behind.

        A watch takes several event loop iterations for each write, notes included, so that of an
        overloaded server may never catch up. A listing skips the notes, and needs few calls.
        """
        if self._revision < self._awaited_revision:
            if now() - self._awaited_since < MAX_LAG_S:
                return
            self.list_again()
        self._awaited_revision = latest_revision
        self._awaited_since = now()

    # Listing.

    async def _list_or_prove_loss(self, saved: Position) -> None:
        """Catch up with etcd. Raises EtcdError, or HistoryError once data loss is confirmed.

        A loss stops all servers, and etcd has given stale answers to linearizable reads (its issue
        20418). A write passes through its log, so an answer of that revision or later is current.
        """
        with suppress(HistoryError):
            await self._list(await self._read_summary(), saved)
            return
        while True:
            written = await self._client.transact(self._keys.put(keys.PROBE, b""))
            summary = await self._read_summary()
            if summary.revision >= written.header.revision:
                await self._list(summary, saved)
                return
            await asyncio.sleep(RETRY_S)

    async def _list(self, summary: Summary, saved: Position) -> None:
        """Catch up with etcd, which must hold every known entry. Raises HistoryError."""
        self.counters["etcd_listings"] += 1
        # A failed listing may have moved the position into a history that lacks the saved entry.
        positions = [self.position] if self.is_verified else [saved, self.position]
        if not self.position.entries and summary.cluster_id == self._keys.cluster_id:
            # A server without any state takes even a damaged one, so that it can be backed up.
            await self._catch_up(summary)
        for known in positions:
            self._check_summary(summary, known)
            await self._check_last_entry(summary, known)
        await self._catch_up(summary)

    async def _read_summary(self) -> Summary:
        return keys.parse_summary(await self._client.transact(self._keys.read_summary()))

    def _check_summary(self, summary: Summary, known: Position) -> None:
        if not summary.cluster_id:
            raise HistoryError(f"it has no cluster below {self._keys.prefix}")
        if summary.cluster_id != self._keys.cluster_id:
            raise HistoryError(f"it has another cluster below {self._keys.prefix}")
        if summary.entries < known.entries:
            raise HistoryError(f"it has {summary.entries} entries, not {known.entries}")
        if summary.loss:
            raise HistoryError(summary.loss)

    async def _check_last_entry(self, summary: Summary, known: Position) -> None:
        """Detect an etcd restored from backup, even if later appends hide the lost entries."""
        oldest = keys.oldest_generation(summary.generation)
        if not known.key or keys.generation_of(known.key) < oldest:
            return
        response = await self._client.transact(self._keys.read_keys([known.key], summary.revision))
        if [pair.mod_revision for pair in keys.pairs_of(response)] != [known.revision]:
            raise HistoryError(f"it lacks entry {known.entries}, or has another one in its place")

    async def _catch_up(self, summary: Summary) -> None:
        snapshot = summary.snapshot
        # The next entry may be named after the generation before the one that this server knows.
        is_log_enough = self.generation > keys.oldest_generation(summary.generation)
        needs_snapshot = not is_log_enough or not self.position.entries
        if needs_snapshot and snapshot.position.entries > self.position.entries:
            chunks = await snapshots.read(self._client, self._keys, summary)
            try:
                install = await asyncio.to_thread(self._machine.load, iter(chunks))
            except ValueError as error:
                raise LogError(f"the snapshot in etcd: {error}") from error
            install()
            self.position = snapshot.position
            self.counters["snapshots_installed"] += 1
        entries = []
        if self.position.entries < summary.entries:
            for request in self._keys.read_entries(self.position, summary):
                entries += keys.pairs_of(await self._client.read_part(request))
        found = self.position.entries + len(entries)
        if found != summary.entries:
            raise HistoryError(f"it counts {summary.entries} entries, but has {found}")
        self._set_snapshot(snapshot, summary.generation)
        for entry in sorted(entries, key=attrgetter("mod_revision")):
            self._apply(entry)
            await self._yield_if_due()
        self._revision = summary.revision
        self.is_replaying = False

    async def _on_loss(self, loss: str) -> None:
        if not self.loss:
            _LOG.error("etcd was restored, emptied or edited", reason=loss)
        self.loss = loss
        # The mark stops the servers that have not seen the lost entries, too.
        with suppress(EtcdError):
            await self._client.transact(self._keys.put(keys.LOST, loss.encode()))
        await asyncio.sleep(LOSS_RECHECK_S)

    # Watching.

    async def _watch(self) -> None:
        batches = self._client.watch(self._keys.watch(self._revision))
        self.is_current = True
        self._report_progress()
        try:
            with suppress(EtcdError, HistoryError, TimeoutError, StopAsyncIteration):
                async with aclosing(batches):
                    while not self.removed:
                        async with asyncio.timeout(SILENCE_S):
                            events = await anext(batches)
                        await self._on_events(events)
        finally:
            self.is_current = False
        await asyncio.sleep(RETRY_S)

    async def _on_events(self, events: Sequence[rpc.Event]) -> None:
        """Handle a batch of writes. Raises HistoryError if they do not continue the log."""
        counted = False  # whether the previous event was the head, which counts the next entry
        for event in events:
            pair = event.kv
            key = self._keys.name_of(pair)
            if pair.mod_revision <= self._revision:
                raise HistoryError("the watch has gone back in time")
            if key == keys.HEAD:
                counted = pair.version == self.position.entries + 1
                continue
            if key.startswith(f"{keys.LOG}/") and counted:
                self._apply(pair)
                self.removed = self._listener.is_removed()
            elif key.startswith(f"{keys.LOG}/") or key == keys.LOST:
                raise HistoryError(f"an unexpected write to {key}")
            elif key == keys.SNAPSHOT:
                self._set_snapshot(keys.parse_snapshot(pair), pair.version)
            else:
                self._listener.on_message(key, pair.value)
            counted = False
            self._revision = pair.mod_revision
            if self.removed:
                return
            self._report_progress()
            await self._yield_if_due()

    async def _yield_if_due(self) -> None:
        """Yield to the event loop once per time slice: once per entry would starve this task."""
        if now() > self._slice_ends_at:
            await asyncio.sleep(0)
            self._slice_ends_at = now() + SLICE_S

    def _report_progress(self) -> None:
        self._progress.set()
        self._progress.clear()

    def _set_snapshot(self, snapshot: Snapshot, generation: int) -> None:
        if generation != self.generation:
            self.log_bytes = 0
        self.snapshot = snapshot
        self.generation = generation

    def _apply(self, entry: rpc.KeyValue) -> None:
        key = self._keys.name_of(entry)
        first = self.position.commands + 1
        try:
            commands = keys.parse_entry(entry)
        except ValueError as error:
            raise CannotApplyError(first, f"the value of {key} in etcd: {error}") from error
        results = [
            apply_command(self._machine, index, command)
            for index, command in enumerate(commands, first)
        ]
        self.position = Position(
            entries=self.position.entries + 1,
            commands=self.position.commands + len(commands),
            key=key,
            revision=entry.mod_revision,
        )
        self.log_bytes += len(entry.value) + ENTRY_OVERHEAD_BYTES
        self._listener.on_entry(key, results)
