"""Clients that send commands to three servers, while servers and members of etcd fail.

A fault lasts for a number of answers, never for a time. A slow machine thus makes a round longer,
but not emptier. The seed fixes the order of the faults, but not the interleaving of real sockets.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, cast

import pytest

from support.builders import etcd_cluster, raft_cluster
from support.builders.deciders import RunningDeciders
from support.builders.log_cluster import LogCluster
from support.builders.state_machine import bootstrap
from support.histories import network
from support.histories.history import Answer, History, Kind, Operation
from support.waiting import TIME_SCALE, TIMEOUT_S, eventually
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_cluster.log.etcd.client import Client
from wgmap_cluster.log.interface import Outcome, Proposal, ReplicatedLog
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.replica.forwarding import Routing, to_leader, to_winner
from wgmap_cluster.state import commands
from wgmap_cluster.state.machine import Machine, digest
from wgmap_cluster.state.rows import Role, Token

SERVERS = 3
CLIENTS = 4  # of each server
KINDS = (Kind.NOTE, Kind.NOTE, Kind.CREATE, Kind.REVOKE, Kind.READ)
TOKENS = ("red", "green", "blue")  # so few that commands conflict
DEADLINES_S = (0.05, 1.0 * TIME_SCALE, 2.0 * TIME_SCALE)
MAX_THINK_S = 0.04
COMMANDS_PER_PHASE = 30  # that are acknowledged during a fault, and again after it

READ = "a read succeeded"
REFUSAL = "a command was refused"
UNKNOWN_APPLIED = "a command with an unknown outcome took effect"
LOST_RACE = "an entry lost a race"
SNAPSHOT = "a server loaded a snapshot"
ETCD_COMPACTED = "etcd was compacted"


class _CountingMachine(Machine):
    def __init__(self, events: Counter[str], lost_races: set[int]) -> None:
        super().__init__()
        self._events = events
        self._lost_races = lost_races

    def apply(self, index: int, entry: bytes) -> bool:
        is_accepted = super().apply(index, entry)
        if not is_accepted:
            self._lost_races.add(index)
        return is_accepted

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        install = super().load(chunks)
        self._events[SNAPSHOT] += 1
        return install


@dataclass
class _Process:
    """A server from one start to its stop."""

    server: str
    name: str
    machine: Machine
    log: network.UnreliableLog
    clients: list[asyncio.Task[None]] = field(default_factory=list)


class Run:
    """Servers on either engine, their clients, and the history so far.

    Attributes:
        events: How often each situation has arisen for which the checks are meant.
        required: How often each must arise, so that a history without violations means something.
    """

    def __init__(self, cluster: LogCluster[Any], routing: Routing, seed: int) -> None:
        self.history = History()
        self.events = Counter[str]()
        self.required = Counter(
            {
                READ: 50,
                REFUSAL: 50,
                UNKNOWN_APPLIED: 10,
                LOST_RACE: 10,
                SNAPSHOT: 1,
                network.LATE_BATCH: 10,
                network.LOST_REPLY: 10,
            }
        )
        self._cluster = cluster
        self._routing = routing
        self._fault_rng = Random(seed)
        self._rng = Random(self._fault_rng.random())  # Its order of use depends on timing.
        self._faults: list[Callable[[], Awaitable[None]]] = [
            self._restart_decider,
            self._restart_after_compaction,
            self._restart_two,
        ]
        self._deciders = RunningDeciders()
        self._processes: dict[str, _Process] = {}
        self._starts = Counter[str]()
        self._held_transactions: list[network.Delivery] = []
        self._founding_rows = 0  # of the audit trail, which are no part of the history
        self._is_playing = False
        self._lost_races = set[int]()  # log indices, because each server skips the same entries
        cluster.new_machine = partial(_CountingMachine, self.events, self._lost_races)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Found the cluster, and run its servers during the block."""

        async def found() -> bool:
            proposal = await self._deciders["ms1"].submit(commands.encode(bootstrap()))
            return proposal.outcome is Outcome.APPLIED

        try:
            await self._start(*self._cluster.names)
            await eventually(found, self._describe)
            self._founding_rows = len(self._processes["ms1"].machine.state.audit)
            yield
        finally:
            await self._stop(*self._processes)

    async def play_round(self) -> None:
        """Inject each fault once under load. Return when all servers work again, and agree."""
        self._is_playing = True
        for process in self._processes.values():
            self._start_clients(process)
        await self._progress()
        for fault in self._fault_rng.sample(self._faults, len(self._faults)):
            await fault()
            await self._progress()
        self._is_playing = False
        for process in self._processes.values():
            await asyncio.wait_for(asyncio.gather(*process.clients), TIMEOUT_S)
        await self._converge()
        answers = [self.history.operations[number].answer for number in self.trail()]
        self.events[UNKNOWN_APPLIED] = answers.count(Answer.UNKNOWN)
        self.events[LOST_RACE] = len(self._lost_races)
        self.events[REFUSAL] = self.history.answers[Answer.REFUSED]

    def trail(self) -> list[int]:
        """Return the numbers of the commands that took effect, in the order of the audit trail."""
        rows = sorted(self._processes["ms1"].machine.state.audit.items())
        return [int(row.operator) for _, row in rows[self._founding_rows :]]

    async def _converge(self) -> None:
        async def commits(process: _Process) -> bool:
            return await self._perform(process, Kind.NOTE) is Answer.DONE

        for process in self._processes.values():
            await eventually(partial(commits, process), self._describe)
        machines = [process.machine for process in self._processes.values()]
        await eventually(lambda: len({each.index for each in machines}) == 1, self._describe)
        assert len({digest(each.copies()) for each in machines}) == 1, "the servers' tables differ"
        assert not self._cluster.failures

    async def _progress(self) -> None:
        """Wait for further acknowledgements. Each has its own timeout, which only ends a hang."""
        answers = self.history.answers

        def has_more_than(count: int) -> bool:
            return answers[Answer.DONE] > count

        for count in range(answers[Answer.DONE], answers[Answer.DONE] + COMMANDS_PER_PHASE):
            await eventually(partial(has_more_than, count), self._describe)

    def _describe(self) -> str:
        indices = {name: process.machine.index for name, process in self._processes.items()}
        return f"indices {indices}, {self.history.answers}, stopped logs {self._cluster.failures}"

    # Servers.

    async def _start(self, *names: str) -> None:
        for name in names:
            await self._cluster.start(name)
            machine = self._cluster.machines[name]
            log = network.UnreliableLog(self._cluster.logs[name], self._rng, self.events)
            self._deciders.start(name, machine, cast("ReplicatedLog", log), self._routing)
            self._starts[name] += 1
            self._processes[name] = _Process(name, f"{name}.{self._starts[name]}", machine, log)
            if self._is_playing:
                self._start_clients(self._processes[name])

    async def _stop(self, *names: str) -> None:
        for name in names:
            process = self._processes.pop(name)
            for client in process.clients:
                client.cancel()
            for client in process.clients:
                with suppress(asyncio.CancelledError):
                    await client
            await self._deciders.stop(name)
            await self._cluster.stop(name)

    async def _restart_decider(self) -> None:
        name = self._processes["ms1"].machine.winner or "ms1"
        await self._stop(name)
        await self._progress()
        await self._start(name)

    async def _restart_after_compaction(self) -> None:
        name = self._fault_rng.choice(self._cluster.names)
        await self._stop(name)
        await self._progress()
        await self._cluster.compact()
        await self._start(name)

    async def _restart_two(self) -> None:
        """Leave one server, which on the embedded engine has no quorum and can only fail."""
        names = self._fault_rng.sample(self._cluster.names, 2)
        await self._stop(*names)
        goal = self.history.answers.total() + CLIENTS
        await eventually(lambda: self.history.answers.total() >= goal, self._describe)
        await self._start(*names)

    # Clients.

    def _start_clients(self, process: _Process) -> None:
        process.clients = [asyncio.create_task(self._client(process)) for _ in range(CLIENTS)]

    async def _client(self, process: _Process) -> None:
        # A server that has just started lags the most, so this read needs its barrier.
        await self._perform(process, Kind.READ)
        while self._is_playing:
            await asyncio.sleep(self._rng.uniform(0, MAX_THINK_S))
            kind = self._rng.choice(KINDS)
            # Only a note is sure to leave a row, which shows that a late message was overtaken.
            late = self._take_held(process) if kind is Kind.NOTE else []
            await self._perform(process, kind)
            for deliver in late:
                await deliver()

    def _take_held(self, process: _Process) -> list[network.Delivery]:
        held = [*process.log.held, *self._held_transactions]
        process.log.held.clear()
        self._held_transactions.clear()
        return held

    async def _perform(self, process: _Process, kind: Kind) -> Answer:
        """Send one command or read to a server, and record it in the history."""
        decider = self._deciders[process.server]
        deadline_s = self._rng.choice(DEADLINES_S)
        operation = self.history.begin(process.name, kind, self._rng.choice(TOKENS))
        if kind is Kind.READ:
            is_current = await decider.read_barrier(deadline_s) is not None
            self.events[READ] += is_current
            answer = Answer.DONE if is_current else Answer.UNKNOWN
        else:
            command = commands.encode(_command(process.server, operation))
            answer = _answer(await decider.submit(command, deadline_s))
        self.history.end(operation, answer, len(process.machine.state.audit) - self._founding_rows)
        return answer


class EtcdRun(Run):
    """A run in which etcd fails too: its transactions, its members, and its history."""

    def __init__(self, cluster: etcd_cluster.Cluster, seed: int) -> None:
        super().__init__(cluster, to_winner, seed)
        self._etcd = cluster.etcd
        self._settings = cluster.settings
        self._faults += [self._freeze_member, self._kill_member, self._compact_etcd]
        self.required.update(
            {network.LATE_TRANSACTION: 3, network.LOST_RESPONSE: 3, ETCD_COMPACTED: 1}
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        courier = Client(self._settings)
        with pytest.MonkeyPatch.context() as patch:
            self._held_transactions = network.disturb_transactions(
                patch, courier, self._rng, self.events
            )
            try:
                async with super().running():
                    yield
            finally:
                await courier.close()

    async def _freeze_member(self) -> None:
        member = self._fault_rng.choice(self._etcd.members)
        await asyncio.to_thread(member.freeze)
        try:
            await self._progress()
        finally:
            await asyncio.to_thread(member.thaw)

    async def _kill_member(self) -> None:
        member = self._fault_rng.choice(self._etcd.members)
        await asyncio.to_thread(member.kill)
        try:
            await self._progress()
        finally:
            await asyncio.to_thread(self._etcd.start)

    async def _compact_etcd(self) -> None:
        with suppress(LabError):  # If etcdctl times out, a further round makes up for it.
            await asyncio.to_thread(self._etcd.compact)
            self.events[ETCD_COMPACTED] += 1


async def new_run(base: Path, etcd: EtcdCluster | None, seed: int) -> Run:
    """Return a run on this etcd, or without one on the embedded engine."""
    if etcd is None:
        settings = Settings(snapshot_entries=60, retain_entries=5)
        return Run(raft_cluster.Cluster(base, SERVERS, settings), to_leader, seed)
    cluster = etcd_cluster.Cluster(base, SERVERS, etcd)
    await cluster.found()
    return EtcdRun(cluster, seed)


def _command(server: str, operation: Operation) -> commands.Command:
    """Return an operation's command. Its row in the audit trail has its number as the operator."""
    origin = commands.Origin(server, str(operation.number), "")
    if operation.kind is Kind.CREATE:
        # With an equal secret, a second creation would count as a repetition, and not be refused.
        secret_hash = operation.number.to_bytes(32)
        return commands.CreateToken(Token(operation.token, secret_hash, Role.READ, None), origin)
    if operation.kind is Kind.REVOKE:
        return commands.RevokeToken(operation.token, origin)
    return commands.Note("note", "", "", origin)


def _answer(proposal: Proposal) -> Answer:
    if proposal.outcome is Outcome.APPLIED:
        return Answer.REFUSED if isinstance(proposal.result, commands.Refused) else Answer.DONE
    return Answer.UNKNOWN if proposal.outcome is Outcome.UNKNOWN else Answer.NOT_APPLIED
