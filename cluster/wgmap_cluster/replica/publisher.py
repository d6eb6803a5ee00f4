"""Keeps the tables of responders and admin process exact, and does what they ask of the replica.

Each of them is an index in the changes of the state. One that is new, or was away too long, gets
all rows as well, by a walk through the tables: before each piece it gets all changes so far, so no
row is older than a change that it has. Everything else that it is sent waits until it has all
changes, so whatever was true here is true of its tables.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from ipaddress import ip_address
from itertools import chain, count
from pathlib import Path
from typing import Annotated

import msgspec

from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.daemon.metrics.histogram import Buckets
from wgmap.daemon.stream_server import StreamServer
from wgmap.net import unix
from wgmap_cluster.log.interface import LogError, Outcome, RefusedError, ReplicatedLog
from wgmap_cluster.state.audit import CLONED, clones
from wgmap_cluster.state.commands import Join, Note, Refused
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.registration import standing
from wgmap_cluster.state.rows import TABLES, Audit, VersionFloor, about
from wgmap_cluster.stream.messages import (
    CALLS,
    MAX_BUFFERED_BYTES,
    TO_REPLICA,
    Attach,
    Barrier,
    BarrierDone,
    Call,
    Cloned,
    Contact,
    ContactsReply,
    Frame,
    Lease,
    Link,
    PeerQuery,
    Propose,
    ProposeResult,
    ReplicaStatus,
    ResponderNote,
    Returned,
    ToFollower,
    ToReplica,
)
from wgmap_cluster.stream.proposer import Proposer, UpgradeRequiredError

# What a responder answers from.
RESPONDER_TABLES = tuple(kind for kind in TABLES if kind not in {Audit, VersionFloor})
FRAME_ROWS = 256  # together: under 2 ms of work for who writes or reads them
CHANGE_ROWS = 16  # of changes together: agents are notified of each, and lookups wait meanwhile
MAX_SESSIONS = 16
MAX_WAITING = 10_000  # messages behind the changes; more are left out
BARRIER_S = 1.0
ANSWER_S = 0.5  # of a responder to an operator's request
NOTES_S = 3.0  # without a note: a responder that is stopped or hangs
CLONED_AGAIN_S = 600.0  # between two notes of one peer
_WANTED = msgspec.msgpack.Decoder(tuple[int, int, Annotated[int, msgspec.Meta(ge=0)]])
_LOG = Log("replica.feed")


class Session:
    """One process that follows."""

    def __init__(self, link: Link[ToFollower, ToReplica], feeder: "Publisher") -> None:
        self.is_admin = False
        self.counters: dict[str, int] = {}  # of a responder, as in its last note
        self.histograms = dict[str, Buckets]()
        self.noted_at = float("-inf")  # when that came
        self._link, self._feeder, self._machine = link, feeder, feeder.machine
        self._attached = asyncio.Event()
        self._index = -1  # it was sent all changes up to here; -1: it needs all rows
        self._is_whole = False  # False: these are still to be sent
        self._sent = 0  # index of the last changes that it was sent
        self._has = 0  # index that it reported to have
        self._waiting: deque[ToFollower] = deque()
        self._wake = asyncio.Event()
        self._requests: dict[int, asyncio.Future[tuple[Contact, ...]]] = {}

    @property
    def streaming(self) -> bool:
        """Whether it has all that was applied here, or will have in a moment."""
        return self._is_whole and self._index <= self._machine.index

    @property
    def served(self) -> int:
        """The index whose state it answers with, as far as it reported; -1: not known."""
        if not self.streaming:
            return -1
        return self._index if self._has >= self._sent else min(self._has, self._index)

    async def run(self) -> None:
        """Serve it until its connection ends; raises groups of what ``Link.receive`` raises."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._feed())
            while True:
                for message in await self._link.receive():
                    self._take(message, tasks)

    # ---------------------------------------------------------------------- what it is sent

    def send(self, message: ToFollower) -> None:
        """Have it sent, behind all changes that were applied before."""
        if len(self._waiting) < MAX_WAITING:
            self._waiting.append(message)
            self._wake.set()
        else:
            self._feeder.counters["feed.dropped"] += 1

    def look(self) -> None:
        """Show it how the server is: at once, for without a quorum no changes may come."""
        self._link.send(self._feeder.glance())

    async def _feed(self) -> None:
        await self._attached.wait()
        while True:
            if not await self._send_changes():
                await self._walk()
            elif self._waiting and self.streaming:
                together = range(min(len(self._waiting), FRAME_ROWS))
                self._link.send(*[self._waiting.popleft() for _ in together])
            else:
                self._machine.changes.once(self._wake.set)
                await self._wake.wait()
                self._wake.clear()

    async def _send_changes(self) -> bool:
        """Send all changes so far, and wait for room; False: it needs all rows."""
        most = 1 if self.is_admin else CHANGE_ROWS  # operators see each command by itself
        while (change := self._machine.changes.since(self._index, most)) is not None:
            if self._link.is_full:
                await self._link.drain()
            elif change.index <= self._index:
                return True
            else:
                self._index = change.index
                if rows := tuple(
                    change.rows if self.is_admin else about(change.rows, RESPONDER_TABLES)
                ):
                    self._sent = change.index
                    self._link.send(Frame(change.index, rows))
        return False

    async def _walk(self) -> None:
        """Send all rows; ends early where changes come faster, and then begins again."""
        await self._link.drain()
        self._index = self._sent = self._machine.index
        self._is_whole = False
        self._link.send(Frame(self._index, begins=True))
        pieces = self._machine.state.walk(TABLES if self.is_admin else RESPONDER_TABLES, FRAME_ROWS)
        while not self._is_whole:
            if not await self._send_changes():
                return
            rows = next(pieces, ())  # not before: while there is no room they may change
            self._is_whole = not rows
            self._link.send(Frame(self._index, rows, ends=not rows))
            await asyncio.sleep(0)

    def lease(self, lease: Lease) -> None:
        """Send that answers are authoritative until then: all is applied that must be.

        So a follower that has more has it of a log that is no more.
        """
        if self._index > self._machine.index:
            _LOG.warning("a follower is ahead of the log", name=self.name, index=self._index)
            self._index, self._is_whole = -1, False
        self.send(lease)

    async def ask(self, peer: int, other: int, most: int) -> tuple[Contact, ...] | None:
        """Ask which agents a responder notified, see PeerQuery; None without an answer in time."""
        number = next(self._feeder.numbers)
        answer: asyncio.Future[tuple[Contact, ...]] = asyncio.get_running_loop().create_future()
        self._requests[number] = answer
        self.send(PeerQuery(number, peer, other, most))
        try:
            async with asyncio.timeout(ANSWER_S):
                return await answer
        except TimeoutError:
            return None
        finally:
            del self._requests[number]

    # ----------------------------------------------------------------------- what it sends

    @property
    def name(self) -> str:
        """Who it is, for the log."""
        return "admin" if self.is_admin else "responder"

    def _take(self, message: ToReplica, tasks: asyncio.TaskGroup) -> None:
        match message:
            case Attach():
                self._attach(message)
            case Propose():
                tasks.create_task(self._propose(message))
            case Call():
                tasks.create_task(self._call(message))
            case Cloned():
                tasks.create_task(self._note_clone(message))
            case Barrier(number):
                tasks.create_task(self._confirm(number))
            case ContactsReply(number, contacts):
                request = self._requests.get(number)
                if request is not None and not request.done():
                    request.set_result(contacts)
            case ResponderNote(counters, histograms):
                self.histograms = histograms
                self.counters, self.noted_at = counters, now()
                self._has = counters.get("index", 0)

    def _attach(self, message: Attach) -> None:
        """Continue where its tables are, if they are of this log."""
        self._has, self.is_admin = message.index, message.is_admin
        if self.is_admin:
            self.look()
        # A replica that has just started may not know yet which cluster its log is of.
        cluster = self._machine.state.cluster.id or message.cluster
        if message.index and message.cluster == cluster:
            self._index, self._is_whole = message.index, True
        self._attached.set()
        _LOG.info(f"{self.name} attached", index=message.index, applied=self._machine.index)

    async def _propose(self, asked: Propose) -> None:
        """Have a command committed; the end is sent behind what it changed."""
        applied, reason, command = False, None, asked.command
        if isinstance(command, Join):
            origin = self._feeder.proposer.origin(f"invitation {command.invitation}")
            command = msgspec.structs.replace(command, origin=origin)
        try:
            proposal = await self._feeder.proposer.propose_with_retry(command)
            applied = proposal.outcome is Outcome.APPLIED
            if isinstance(proposal.result, Refused):
                applied, reason = False, proposal.result.reason
        except UpgradeRequiredError as error:
            self._feeder.counters["registration.needs_upgrade"] += 1
            _LOG.warning("a command cannot be committed", reason=error)
        self.send(ProposeResult(asked.number, applied, reason))

    async def _call(self, asked: Call) -> None:
        """Do what the admin process asks; the result is sent behind what it changed."""
        kinds, _ = CALLS[asked.what]
        try:
            do = getattr(self._feeder.log, asked.what)
            returned = Returned(asked.number, await do(*msgspec.convert(asked.arguments, kinds)))
        except (RefusedError, LogError) as error:
            ends = isinstance(error, LogError)
            returned = Returned(asked.number, refused=str(error), ends=ends)
        self.look()  # members and leader are not in the stream, and the call may have changed them
        self.send(returned)

    async def _note_clone(self, cloned: Cloned) -> None:
        """Note what an agent reports, with the addresses of both hosts if they are known.

        Servers that hear of it in the same moment may each do so.
        """
        state, proposer = self._machine.state, self._feeder.proposer
        peer = state.peers.get(cloned.peer)  # none: this log is being read still
        if peer is None or peer.name in clones(state, CLONED_AGAIN_S):
            return
        stored = [at.address for one in standing(state, peer.number)[:1] for at in one.locators[:1]]
        hosts = (str(ip_address(at)) for at in (cloned.address, *stored) if at)
        detail = f"two hosts have its keys: {' and '.join(dict.fromkeys(hosts))}"
        await proposer.propose(Note(CLONED, peer.name, detail, proposer.origin()))

    async def _confirm(self, number: int) -> None:
        """Answer once the log has confirmed that all that was committed is applied here."""
        index = await self._feeder.log.read_barrier(BARRIER_S)
        self.send(BarrierDone(number, ok=index is not None))


class Publisher:
    """Accepts responders and admin process, and keeps them fed."""

    def __init__(
        self,
        machine: Machine,
        log: ReplicatedLog,
        proposer: Proposer,
        glance: Callable[[], ReplicaStatus],
    ) -> None:
        """``glance`` at the server, for operators."""
        self.machine, self.log, self.proposer, self.glance = machine, log, proposer, glance
        self.counters: Counter[str] = Counter()
        self.numbers = count(1)  # of requests to responders
        self._sessions: set[Session] = set()

    @property
    def responders(self) -> list[Session]:
        """Return the sessions of responders."""
        return [one for one in self._sessions if not one.is_admin]

    def look(self) -> None:
        """Show the admin process how the server is."""
        for one in self._sessions:
            if one.is_admin:
                one.look()

    def served(self) -> int | None:
        """Return the index whose state all responders answer with; None without any."""
        return min((one.served for one in self.responders), default=None)

    def responding(self) -> int:
        """Return how many responders have all that was applied, and reported lately."""
        since = now() - NOTES_S
        return sum(one.streaming and one.noted_at > since for one in self.responders)

    async def contacts(self, request: bytes) -> bytes:
        """Answer a server that asks which agents were notified; b"": no responder answers.

        Request and answer are msgpack: the last three fields of PeerQuery, and contacts with their
        age in place of a time that only this host understands.
        """
        try:
            wanted = _WANTED.decode(request)
        except msgspec.DecodeError:  # of another version
            return b""
        asked = (one.ask(*wanted) for one in self.responders if one.streaming)
        found = [answer for answer in await asyncio.gather(*asked) if answer is not None]
        at = now()
        aged = [msgspec.structs.replace(one, at=at - one.at) for one in chain(*found)]
        return msgspec.msgpack.encode(aged) if found else b""

    def lease(self, until: float) -> None:
        """Tell all that answers are authoritative until then."""
        lease = Lease(until)  # one object, however many sessions have it queued
        for session in self._sessions:
            session.lease(lease)

    async def serve(self, path: Path) -> None:
        """Accept responders at ``path`` until cancelled; raises ConfigError."""
        server = StreamServer(self._session, MAX_SESSIONS, MAX_BUFFERED_BYTES, _LOG)
        await server.start(unix.listen(path))
        try:
            await asyncio.Event().wait()
        finally:
            await server.close()

    async def _session(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link: Link[ToFollower, ToReplica] = Link(reader, writer, TO_REPLICA)
        session, started = Session(link, self), now()
        self._sessions.add(session)
        try:
            await session.run()
        except* (EOFError, ConnectionError) as group:
            _LOG.info(
                f"{session.name} disconnected", reason=group.exceptions[0], after_s=now() - started
            )
        except* ValueError as group:
            self.counters["feed.errors"] += 1
            _LOG.error(f"protocol error; {session.name} disconnected", reason=group.exceptions[0])
        finally:
            self._sessions.discard(session)
            await link.close()
