"""The replica as the admin process has it: a copy of the state, and what its log can do."""

import asyncio
from itertools import count
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from wgmap.daemon.log import Log
from wgmap.errors import UnavailableError
from wgmap_cluster.admin.health import disk_problem
from wgmap_cluster.log.interface import LogError, LogStatus, Member, Proposal, RefusedError
from wgmap_cluster.state.commands import Done, Refused
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.stream.messages import (
    CALLS,
    Attach,
    Call,
    CountersView,
    Frame,
    Lease,
    Link,
    ReplicaStatus,
    Returned,
    ToFollower,
    ToReplica,
    connect,
    no_counters,
)
from wgmap_cluster.stream.proposer import ServerNote, free_bytes

MORE_S = 2.0  # for an answer, beyond the deadline of what is asked
LOST = "this server's replica did not confirm {}: check on another server"
_LOG = Log("admin")


class Replica:
    """Has the methods of ``raft.interface.ReplicatedLog`` that operators need.

    While the replica restarts, the copy stays as it was, and what needs the log raises
    UnavailableError.
    """

    def __init__(self, path: Path) -> None:
        """``path`` is the replica's socket; ``run`` connects."""
        self.machine = Copy()
        self.whole = asyncio.Event()  # all rows have come once
        self._path = path
        self._link: Link[ToReplica, ToFollower] | None = None
        self.glance: ReplicaStatus | None = None  # None: it is being started
        self._counters = no_counters()
        self.lease_until = 0.0  # this server's answers are authoritative
        self._numbers = count(1)
        self._calls: dict[int, asyncio.Future[Returned]] = {}

    async def run(self) -> NoReturn:
        """Follow the replica, whichever runs, until cancelled; raises ValueError for nonsense."""
        while True:
            link = self._link = await connect(self._path)
            state = self.machine.state
            link.send(Attach(self.machine.index, state.cluster.id, is_admin=True))
            try:
                while True:
                    for message in await link.receive():
                        self._take(message)
            except (EOFError, ConnectionError) as error:
                _LOG.info("replica disconnected", reason=error)
            finally:
                self._link = self.glance = None
                self.machine.break_off()
                for answer in self._calls.values():
                    if not answer.done():
                        answer.set_exception(ConnectionError())
                await link.close()

    def _take(self, message: ToFollower) -> None:
        match message:
            case Frame():
                begins, ends = message.begins, message.ends
                self.machine.put(message.index, message.rows, begins=begins, ends=ends)
                if ends:
                    self.whole.set()
            case ReplicaStatus(counters=counters):
                self.glance = message
                # A responder that has not reported to a new replica yet did not begin again from 0.
                last = counters if any(counters["responders"]) else self._counters
                self._counters = counters | {
                    "responders": last["responders"],
                    "histograms": last["histograms"] | counters["histograms"],
                }
            case Lease(until):
                self.lease_until = until
            case Returned(number):
                answer = self._calls.get(number)
                if answer is not None and not answer.done():
                    answer.set_result(message)
            case _:
                pass  # for responders

    # ------------------------------------------------------------------- what is known of it

    def status(self) -> LogStatus:
        """See ReplicatedLog."""
        return self._seen().status

    def members(self) -> tuple[Member, ...]:
        """See ReplicatedLog."""
        return self._seen().members

    def note(self) -> ServerNote:
        """Return what this server tells others about itself."""
        note = ServerNote.decode(self._seen().note)
        assert note is not None, "of the same version"
        return note

    def counters(self) -> CountersView:
        """Return what was counted since the processes started, as last reported."""
        return self._counters

    def free_bytes(self) -> int | None:
        """Return the free space in the state directory, also while the replica cannot start."""
        return free_bytes(self._path.parent)

    def _seen(self) -> ReplicaStatus:
        if self.glance is None:
            if disk := disk_problem("this server", self.free_bytes()):
                raise UnavailableError(f"the replica is not running, and {disk.what}: {disk.fix}")
            raise UnavailableError("this server's replica is being started: try again in a moment")
        return self.glance

    # ------------------------------------------------------------------- what it does

    async def propose(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """See ReplicatedLog."""
        return await self._proposal("propose", command, deadline_s=deadline_s)

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        """See ReplicatedLog."""
        index: int | None = await self._call("read_barrier", deadline_s=deadline_s)
        return index

    async def add_member(self, member: Member, deadline_s: float = 30.0) -> Proposal:
        """See ReplicatedLog."""
        return await self._proposal("add_member", member, deadline_s=deadline_s)

    async def remove_member(self, name: str, deadline_s: float = 5.0) -> Proposal:
        """See ReplicatedLog."""
        return await self._proposal("remove_member", name, deadline_s=deadline_s)

    async def hand_over(self, target: str | None = None, deadline_s: float = 5.0) -> str:
        """See ReplicatedLog."""
        leader: str = await self._call("hand_over", target, deadline_s=deadline_s)
        return leader

    async def ask(self, name: str, request: bytes, deadline_s: float = 1.0) -> bytes | None:
        """See ReplicatedLog."""
        answer: bytes | None = await self._call("ask", name, request, deadline_s=deadline_s)
        return answer

    async def _proposal(self, what: str, *arguments: Any, deadline_s: float) -> Proposal:
        proposal: Proposal = await self._call(what, *arguments, deadline_s=deadline_s)
        return replace(proposal, result=msgspec.convert(proposal.result, Done | Refused | None))

    async def _call(self, what: str, *arguments: Any, deadline_s: float) -> Any:
        """Have it done; raises as the log does, or UnavailableError without an answer."""
        number, link = next(self._numbers), self._link
        if link is None or not link.send(Call(number, what, (*arguments, deadline_s))):
            raise UnavailableError("this server's replica takes no requests now: try again")
        answer = self._calls[number] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(deadline_s + MORE_S):
                returned = await answer
        except (ConnectionError, TimeoutError) as error:
            raise UnavailableError(LOST.format(what)) from error
        finally:
            del self._calls[number]
        if returned.refused is not None:
            raise (LogError if returned.ends else RefusedError)(returned.refused)
        return msgspec.convert(returned.value, CALLS[what][1])
