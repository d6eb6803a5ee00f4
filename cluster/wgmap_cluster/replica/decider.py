"""Takes commands into the log: it decides them here, or forwards them to the leader (ADR 36).

A server has one entry in flight, and the commands that arrive meanwhile share the next. A result,
also a refusal, counts only once the log has confirmed the state on which it was decided.

A command is tried again only if it has certainly had no effect, so it takes effect at most once.
``Decider._run`` is the place to start reading.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import msgspec

from wgmap.clock import now
from wgmap_cluster.log.interface import LogStatus, Outcome, Proposal, ReplicatedLog
from wgmap_cluster.replica.forwarding import Batch, Reply, Routing
from wgmap_cluster.state.evaluation import evaluate
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.notes import outdated_servers

MAX_QUEUED = 16_384  # Further commands are rejected at once.
BATCH_COMMANDS = 256
BATCH_S = 0.02  # of deciding, during which heartbeats wait
FORWARDED_BYTES = 24 * 1024  # One more command still fits MAX_ASK_BYTES.
MAX_FORWARDED = 4  # batches that wait for the answer of one leader
LEADER_POLL_S = 0.02  # while that many wait
MIN_ATTEMPT_S = 0.25  # A shorter attempt would likely end as UNKNOWN.


@dataclass(slots=True)
class _Request:
    """A command that has no outcome yet."""

    command: bytes
    deadline: float
    outcome: asyncio.Future[Proposal | None]  # None returns a forwarded command to its sender.
    sender_base: int | None  # ``Batch.base``; None for a command of this server

    def resolve(self, proposal: Proposal | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(proposal)


class Decider:
    """Implements ``OperatorsLog`` on a server's own log, while ``running``."""

    def __init__(self, machine: Machine, log: ReplicatedLog, routing: Routing) -> None:
        self._machine = machine
        self._log = log
        self._routing = routing
        self._queue = deque[_Request]()
        self._wake = asyncio.Event()
        self._forwarded = Counter[str]()  # unanswered batches, by server
        self._own_base = 0  # the index of the last accepted entry that this server has decided
        self._foreign_base = 0  # likewise, of any other server

    async def submit(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """See OperatorsLog."""
        proposal = await self._enqueue(command, deadline_s, None)
        assert proposal is not None, "only a forwarded command is returned"
        return proposal

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        """See LogReader."""
        return await self._log.read_barrier(deadline_s)

    def status(self) -> LogStatus:
        """See LogReader."""
        return self._log.status()

    async def ask(self, name: str, request: bytes, deadline_s: float = 1.0) -> bytes | None:
        """See LogReader."""
        return await self._log.ask(name, request, deadline_s)

    async def answer(self, request: bytes) -> bytes:
        """Decide another server's ``Batch`` and return the ``Reply``, or b"" if it is malformed."""
        try:
            batch = Batch.decode(request)
        except ValueError:
            return b""
        outcomes = [self._enqueue(data, left_s, batch.base) for data, left_s in batch.commands]
        proposals = [await outcome for outcome in outcomes]
        return msgspec.msgpack.encode(Reply.of(self._machine.index, proposals))

    def _enqueue(
        self, command: bytes, deadline_s: float, sender_base: int | None
    ) -> asyncio.Future[Proposal | None]:
        outcome = asyncio.get_running_loop().create_future()
        if len(self._queue) >= MAX_QUEUED:
            outcome.set_result(Proposal(Outcome.NOT_APPLIED, reason="too many commands wait"))
        else:
            self._queue.append(_Request(command, now() + deadline_s, outcome, sender_base))
            self._wake.set()
        return outcome

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Work on the queue during the block. Raises a group with LogError if the log fails."""
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(self._run())
            yield
            task.cancel()

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._wake.clear()
                if not self._queue:
                    await self._wake.wait()
                    continue
                status = self._log.status()
                leader = self._routing.choose(now(), status)
                if leader is None:
                    await self._decide(status.extension_s)
                elif self._forwarded[leader] >= MAX_FORWARDED:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(LEADER_POLL_S):
                            await self._wake.wait()
                elif batch := self._take_for_leader(status.extension_s):
                    self._forwarded[leader] += 1
                    tasks.create_task(self._forward(leader, batch, status.extension_s))
                await asyncio.sleep(0)  # A log may answer without a turn of the event loop.

    def _take(self, extension_s: float) -> Iterator[_Request]:
        """Yield up to a batch of the queued requests that are still wanted, and end the others."""
        for _ in range(min(len(self._queue), BATCH_COMMANDS)):
            request = self._queue.popleft()
            if request.deadline + extension_s < now():
                request.resolve(Proposal(Outcome.NOT_APPLIED, reason="it has waited too long"))
            elif not request.outcome.done():
                yield request

    def _try_again(self, requests: Sequence[_Request]) -> None:
        self._queue.extendleft(reversed(requests))
        self._wake.set()

    # Deciding here.

    async def _decide(self, extension_s: float) -> None:
        """Decide a batch, and wait until the log has confirmed or rejected the decision."""
        base = self._machine.base
        if base != self._own_base:
            self._foreign_base = base
        batch: list[_Request] = []
        commands = self._take_for_entry(batch, extension_s)
        entry, results = evaluate(self._machine, commands, partial(outdated_servers, self._log))
        if not batch:
            return
        if entry is None:
            proposal = await self._confirm(base, _attempt_s(batch))
        else:
            proposal = await self._log.propose(entry, _attempt_s(batch))
        if proposal.outcome is not Outcome.APPLIED:
            _fail(batch, proposal)
        elif not proposal.result:
            self._try_again(batch)
        else:
            if entry is not None:
                self._own_base = proposal.index
            for request, result in zip(batch, results, strict=True):
                request.resolve(Proposal(Outcome.APPLIED, proposal.index, result))

    def _take_for_entry(self, batch: list[_Request], extension_s: float) -> Iterator[bytes]:
        """Yield commands for up to BATCH_S, and add their requests to ``batch``."""
        ends_at = now() + BATCH_S
        for request in self._take(extension_s):
            # This server may have been frozen, while the sender gave the command up and had later
            # ones decided elsewhere. Only the sender knows whether it is still wanted.
            if request.sender_base is not None and request.sender_base < self._foreign_base:
                request.resolve(None)
                continue
            batch.append(request)
            yield request.command
            if now() >= ends_at:
                return

    async def _confirm(self, base: int, deadline_s: float) -> Proposal:
        """Return the outcome that an entry without rows would have, at the cost of a read."""
        index = await self._log.read_barrier(deadline_s)
        if index is None:
            return Proposal(Outcome.NOT_APPLIED, reason="no quorum answered")
        return Proposal(Outcome.APPLIED, index, result=self._machine.base == base)

    # Forwarding.

    def _take_for_leader(self, extension_s: float) -> list[_Request]:
        """Return a batch of this server's commands. Those of others go back, and never circle."""
        batch: list[_Request] = []
        size = 0
        for request in self._take(extension_s):
            if request.sender_base is not None:
                request.resolve(None)
                continue
            batch.append(request)
            size += len(request.command)
            if size >= FORWARDED_BYTES:
                break
        return batch

    async def _forward(self, leader: str, batch: list[_Request], extension_s: float) -> None:
        """Have the leader decide a batch, and report the results once its rows are here."""
        timeout_s = _attempt_s(batch) + extension_s
        try:
            async with asyncio.timeout(timeout_s):
                reply = await self._ask_leader(leader, batch, timeout_s)
                await self._wait_for_index(reply.index)
        except (TimeoutError, ValueError):
            _fail(batch, Proposal(Outcome.UNKNOWN, reason=f"no answer from {leader}"))
            return
        returned = []
        for request, verdict in zip(batch, reply.verdicts, strict=True):
            if verdict is None:
                returned.append(request)
            else:
                request.resolve(verdict.proposal(reply.index))
        self._try_again(returned)

    async def _ask_leader(self, leader: str, batch: list[_Request], timeout_s: float) -> Reply:
        """Send a batch. Raises ValueError if the reply is missing or malformed."""
        time = now()
        commands = [(request.command, request.deadline - time) for request in batch]
        message = Batch(self._machine.base, commands)
        try:
            answer = await self._log.ask(leader, message.encode(), timeout_s)
        finally:
            self._forwarded[leader] -= 1
            self._wake.set()
        reply = msgspec.msgpack.decode(answer or b"", type=Reply)
        self._routing.on_answer(leader)
        return reply

    async def _wait_for_index(self, index: int) -> None:
        while self._machine.index < index:
            applied = asyncio.Event()
            self._machine.changes.once(applied.set)
            await applied.wait()


def _attempt_s(batch: Sequence[_Request]) -> float:
    """Return the time for one attempt at a batch: until the last of its deadlines."""
    return max(MIN_ATTEMPT_S, max(request.deadline for request in batch) - now())


def _fail(batch: Sequence[_Request], proposal: Proposal) -> None:
    for request in batch:
        request.resolve(proposal)
