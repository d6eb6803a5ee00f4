"""Linearizable reads on any server, without a log entry: ReadIndex (Raft thesis, 6.4).

A partitioned leader may not know that it was deposed; in PySyncObj this lasts for up to 30 s. So
for a read, the leader notes its commit index (the *read index*) and confirms its leadership with a
new round of heartbeats. One round serves all reads that are queued when it begins. A follower asks
the leader for a read index, once for all its reads of a tick. A read completes when its server has
applied the log up to the read index.
"""

from collections.abc import Callable
from dataclasses import dataclass

from wgmap_cluster.log.raft.elections import Elections
from wgmap_cluster.log.raft.library import RaftCore, now
from wgmap_cluster.log.raft.messages import ReadReply, ReadRequest
from wgmap_cluster.log.raft.replication import Leader

Callback = Callable[[int | None], None]  # It gets the applied index, or None on failure.
_REFUSED = 0  # in place of a read index, in ReadReply


@dataclass(slots=True)
class _Read:
    deadline: float
    callback: Callback


@dataclass(slots=True)
class _Round:
    """On the leader, the reads that wait for one round of heartbeats."""

    term: int
    number: int
    read_index: int
    local: list[_Read]
    remote: list[tuple[str, int]]  # (follower, request ID)


@dataclass(slots=True)
class _Request:
    """On a follower, the reads that wait for one ReadReply."""

    leader: str
    reads: list[_Read]


class Reads:
    """The pending reads of one server.

    A read moves from ``_queued`` to ``_rounds`` (on the leader) or ``_requests`` (on a follower),
    and from there to ``_confirmed``. If the leader changes, it returns to ``_queued``.
    """

    def __init__(self, core: RaftCore, elections: Elections, as_leader: Leader) -> None:
        self._core = core
        self._elections = elections
        self._as_leader = as_leader
        self._queued: list[_Read] = []
        self._remote: list[tuple[str, int]] = []  # queued (follower, request ID)
        self._rounds: list[_Round] = []
        self._requests: dict[int, _Request] = {}  # by request ID
        self._confirmed: list[tuple[int, _Read]] = []  # (read index, read)
        self._next_id = core.rng.getrandbits(48) << 12  # random, to be unique across restarts
        self._pending_count = 0  # local reads in all of these stages

    def add(self, deadline: float, callback: Callback) -> None:
        """Call ``callback`` once all entries that are committed by now are applied here."""
        if self._pending_count >= self._core.settings.pending_limit:
            self._core.counters["reads.rejected"] += 1
            callback(None)
            return
        self._pending_count += 1
        self._queued.append(_Read(deadline, callback))

    def on_request(self, name: str, message: ReadRequest) -> None:
        """Queue a follower's request for a read index until heartbeats confirm this leadership.

        It is refused if this server is not the leader, or has too many such requests.
        """
        if not self._core.is_leader or len(self._remote) >= self._core.settings.pending_limit:
            self._core.send(name, ReadReply(message.id, _REFUSED))
            return
        self._remote.append((name, message.id))

    def on_reply(self, name: str, message: ReadReply) -> None:
        """Record the leader's read index, or queue the reads again if it refused."""
        request = self._requests.pop(message.id, None)
        if request is None or request.leader != name:
            return
        if message.at == _REFUSED:
            self._elections.on_refusal(name)
            self._queued.extend(request.reads)
        else:
            self._confirmed.extend((message.at, read) for read in request.reads)

    def tick(self) -> bool:
        """Advance all pending linearizable reads. Return whether heartbeats must be sent now."""
        round_began = False
        if self._core.is_leader:
            round_began = self._begin_round()
        else:
            self._request_read_index()
        self._check_rounds()
        self._complete_applied()
        self._expire()
        return round_began

    def _request_read_index(self) -> None:
        core = self._core
        # Followers' requests may be left from when this server was the leader.
        for name, request_id in self._remote:
            core.send(name, ReadReply(request_id, _REFUSED))
        self._remote = []
        leader = self._elections.reachable_leader()
        if self._queued and leader is not None:
            self._next_id += 1
            self._requests[self._next_id] = _Request(leader, self._queued)
            self._queued = []
            core.send(leader, ReadRequest(self._next_id))

    def _begin_round(self) -> bool:
        core = self._core
        if not (self._queued or self._remote):
            return False
        # A new leader's commit index may be too low until its no-op entry is committed.
        if core.noop_index is None or core.commit_index < core.noop_index:
            return False
        number = self._as_leader.next_round()
        self._rounds.append(
            _Round(core.term, number, core.commit_index, self._queued, self._remote)
        )
        self._queued = []
        self._remote = []
        return True

    def _check_rounds(self) -> None:
        """Release the reads whose heartbeats a quorum has answered; abort those of a lost term."""
        rounds = self._rounds
        self._rounds = []
        for batch in rounds:
            if not self._core.is_leader or batch.term != self._core.term:
                self._queued.extend(batch.local)
                self._reply(batch, _REFUSED)
            elif self._as_leader.is_confirmed(batch.term, batch.number):
                self._confirmed.extend((batch.read_index, read) for read in batch.local)
                self._reply(batch, batch.read_index)
            else:
                self._rounds.append(batch)

    def _reply(self, batch: _Round, read_index: int) -> None:
        for name, request_id in batch.remote:
            self._core.send(name, ReadReply(request_id, read_index))

    def _complete_applied(self) -> None:
        applied = self._core.last_applied
        ready = [read for index, read in self._confirmed if index <= applied]
        if ready:
            self._confirmed = [(index, read) for index, read in self._confirmed if index > applied]
        for read in ready:
            self._complete(read, applied)
        self._core.counters["reads.confirmed"] += len(ready)

    def on_disconnect(self, name: str) -> None:
        """Queue the reads that were sent to ``name`` again: request or reply may be lost."""
        for request_id, request in list(self._requests.items()):
            if request.leader == name:
                del self._requests[request_id]
                self._queued.extend(request.reads)

    def _expire(self) -> None:
        """Fail the reads whose deadline has passed, and queue those sent to a former leader again.

        A request is never repeated on a timer. With a round trip longer than that timer, no read
        would ever succeed.
        """
        time = now() - self._core.timeouts.extension_s  # This extends all deadlines.
        leader = self._core.leader
        for request_id, request in list(self._requests.items()):
            request.reads = self._drop_expired(request.reads, time)
            if request.leader != leader or not request.reads:
                del self._requests[request_id]
                self._queued.extend(request.reads)
        self._queued = self._drop_expired(self._queued, time)
        for batch in self._rounds:
            batch.local = self._drop_expired(batch.local, time)
        if any(read.deadline < time for _, read in self._confirmed):
            self._drop_expired([read for _, read in self._confirmed], time)
            self._confirmed = [
                (index, read) for index, read in self._confirmed if read.deadline >= time
            ]

    def cancel_all(self) -> None:
        """Fail all local reads, because this server is stopping."""
        reads = [*self._queued, *(read for _, read in self._confirmed)]
        reads += [read for batch in self._rounds for read in batch.local]
        reads += [read for request in self._requests.values() for read in request.reads]
        self._queued = []
        self._confirmed = []
        self._rounds = []
        self._requests.clear()
        for read in reads:
            self._complete(read, None)

    def _complete(self, read: _Read, index: int | None) -> None:
        self._pending_count -= 1
        read.callback(index)

    def _drop_expired(self, reads: list[_Read], time: float) -> list[_Read]:
        """Fail the expired reads among ``reads``, and return the others."""
        expired = [read for read in reads if read.deadline < time]
        if not expired:
            return reads
        for read in expired:
            self._complete(read, None)
        self._core.counters["reads.rejected"] += len(expired)
        return [read for read in reads if read.deadline >= time]
