"""The admin process's client of the replica: a copy of the state, and remote calls to the log."""

import asyncio
from itertools import count
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from wgmap.daemon.log import Logger
from wgmap.errors import UnavailableError
from wgmap_cluster.admin.health import disk_problem
from wgmap_cluster.log.interface import LogError, LogStatus, Proposal
from wgmap_cluster.log.voters import Member, VoterChangeError
from wgmap_cluster.runtime.state_dir import free_bytes
from wgmap_cluster.state.commands import Done, Refused
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.stream.messages import (
    CALLS,
    Attach,
    Call,
    CountersView,
    Frame,
    Lease,
    ReplicaStatus,
    Returned,
    StreamLink,
    ToFollower,
    ToReplica,
    connect,
    no_counters,
)
from wgmap_cluster.stream.notes import ServerNote

GRACE_S = 2.0  # the time to wait for an answer beyond the call's own deadline
LOST = "this server's replica did not confirm {}: check on another server"
_LOG = Logger("admin")


class ReplicaClient:
    """The admin process's client of the replica: a copy of the state, and calls to the log.

    It implements ``OperatorsLog`` and ``OperatorsVoters``. While the replica restarts, the copy
    keeps its last state, and methods that need the log raise UnavailableError.
    """

    def __init__(self, path: Path) -> None:
        """Start with an empty copy of the state; ``run`` connects to the replica at ``path``."""
        self.machine = Copy()
        self.has_state = asyncio.Event()  # set when the whole state has been received
        self._path = path
        self._link: StreamLink[ToReplica, ToFollower] | None = None
        self.last_status: ReplicaStatus | None = None  # None while the replica is starting
        self._counters = no_counters()
        self.relay_counters: dict[str, int] = {}
        self.lease_until = 0.0  # until then this server's answers are authoritative
        self._numbers = count(1)
        self._calls: dict[int, asyncio.Future[Returned]] = {}

    async def run(self) -> NoReturn:
        """Consume the replica's stream until cancelled, and reconnect when it restarts.

        Raises ValueError for a malformed message.
        """
        while True:
            link = await connect(self._path)
            self._link = link
            state = self.machine.state
            link.send(Attach(self.machine.index, state.cluster.id, is_admin=True))
            try:
                while True:
                    for message in await link.receive():
                        self._on_message(message)
            except (EOFError, ConnectionError) as error:
                _LOG.info("replica disconnected", reason=error)
            finally:
                self._link = None
                self.last_status = None
                self.machine.abort_full_copy()
                for answer in self._calls.values():
                    if not answer.done():
                        answer.set_exception(ConnectionError())
                await link.close()

    def _on_message(self, message: ToFollower) -> None:
        match message:
            case Frame():
                begins = message.begins
                ends = message.ends
                self.machine.put(message.index, message.rows, begins=begins, ends=ends)
                if ends:
                    self.has_state.set()
            case ReplicaStatus(counters=counters):
                self.last_status = message
                self.relay_counters = message.relay or self.relay_counters
                # Until all responders report to a restarted replica, the last counters still hold.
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
                pass  # The other messages are for responders.

    # The replica's last reported status.

    def status(self) -> LogStatus:
        """Return the replicated log's status, as the replica last sent it."""
        return self._require_status().status

    def members(self) -> tuple[Member, ...]:
        """Return the Raft cluster's member servers, as the replica last sent them."""
        return self._require_status().members

    def note(self) -> ServerNote:
        """Return the status that this server publishes to the other servers."""
        note = ServerNote.decode(self._require_status().note)
        assert note is not None, "of the same version"
        return note

    def counters(self) -> CountersView:
        """Return the counters of the server's processes, as last reported."""
        return self._counters

    def free_bytes(self) -> int | None:
        """Return the free space in the state directory, also while the replica cannot start."""
        return free_bytes(self._path.parent)

    def _require_status(self) -> ReplicaStatus:
        if self.last_status is None:
            if disk := disk_problem("this server", self.free_bytes()):
                raise UnavailableError(f"the replica is not running, and {disk.what}: {disk.fix}")
            raise UnavailableError("this server's replica is being started: try again in a moment")
        return self.last_status

    # Remote calls.

    async def submit(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """Submit a command to the log through the replica, and wait until it is applied here."""
        proposal: Proposal = await self._call("submit", command, deadline_s=deadline_s)
        return replace(proposal, result=msgspec.convert(proposal.result, Done | Refused | None))

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        """Wait until this server has applied all acknowledged changes, and return the log index.

        Returns None if no quorum confirms that in time.
        """
        index: int | None = await self._call("read_barrier", deadline_s=deadline_s)
        return index

    async def hand_over(self, target: str | None = None, deadline_s: float = 5.0) -> str:
        """Transfer leadership to ``target``, or to any suitable server; return the new leader."""
        leader: str = await self._call("hand_over", target, deadline_s=deadline_s)
        return leader

    async def ask(self, name: str, request: bytes, deadline_s: float = 1.0) -> bytes | None:
        """Send a request to the named server through the replica; return its reply, or None."""
        answer: bytes | None = await self._call("ask", name, request, deadline_s=deadline_s)
        return answer

    async def _call(self, method: str, *arguments: Any, deadline_s: float) -> Any:
        """Call a method of the log; raises its errors, or UnavailableError without an answer."""
        number = next(self._numbers)
        link = self._link
        if link is None or not link.send(Call(number, method, (*arguments, deadline_s))):
            raise UnavailableError("this server's replica takes no requests now: try again")
        answer = asyncio.get_running_loop().create_future()
        self._calls[number] = answer
        try:
            returned = await self._wait_for_answer(answer, deadline_s + GRACE_S)
        except (ConnectionError, TimeoutError) as error:
            raise UnavailableError(LOST.format(method)) from error
        finally:
            del self._calls[number]
        if returned.refused is not None:
            raise (LogError if returned.ends else VoterChangeError)(returned.refused)
        return msgspec.convert(returned.value, CALLS[method][1])

    async def _wait_for_answer(
        self, answer: asyncio.Future[Returned], timeout_s: float
    ) -> Returned:
        """Await a reply for ``timeout_s`` plus the log's slow-disk extension, or TimeoutError."""
        await asyncio.wait([answer], timeout=timeout_s)
        # The extension is read only now, because the disks may have slowed down during the call.
        extension_s = self.last_status.status.extension_s if self.last_status else 0.0
        async with asyncio.timeout(extension_s):
            return await answer
