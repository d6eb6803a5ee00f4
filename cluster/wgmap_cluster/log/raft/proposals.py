"""Proposals: the path of a command from its caller into the log, and of the outcome back.

The leader appends its own proposals. A follower forwards them, and learns the index and term of
each entry. When that index is applied, the term shows whether the entry survived. Every proposal
completes by its deadline as APPLIED, NOT_APPLIED or UNKNOWN.

In PySyncObj, request IDs restart at 0, so a restarted server can mistake another request's success
for its own, and some callbacks never fire.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from wgmap_cluster.log.interface import Outcome, Proposal
from wgmap_cluster.log.raft.elections import Elections
from wgmap_cluster.log.raft.library import RaftCore, now
from wgmap_cluster.log.raft.membership import COMMAND_ENTRY
from wgmap_cluster.log.raft.messages import Propose, Proposed
from wgmap_cluster.log.voters import VoterChangeError

Callback = Callable[[Proposal], None]
NO_QUORUM = "the leader has no quorum"
_FORWARD_BATCH_BYTES = 512 * 1024  # A Propose message is sent once it holds this much.
_REFUSED = 0  # in place of an index, in Proposed


@dataclass(slots=True)
class _Pending:
    """A proposal of this server that has no outcome yet."""

    command: bytes
    deadline: float
    callback: Callback
    leader: str | None = None  # the server that got it, possibly this one; None while queued
    term: int = 0  # the term of its entry; 0 until the leader reports the append


@dataclass(slots=True)
class _Budget:
    """The leader's remaining capacity for uncommitted entries, in entries and in bytes."""

    entries: int
    size: int  # bytes of commands

    @property
    def is_exhausted(self) -> bool:
        return self.entries <= 0 or self.size <= 0

    def take(self, command: bytes) -> bool:
        """Charge a command to the budget. Return False if it is exhausted."""
        if self.is_exhausted:
            return False
        self.entries -= 1
        self.size -= len(command)
        return True


class Proposals:
    """This server's pending proposals and, on the leader, those that followers forward.

    Two callbacks handle proposals that are not state machine commands. ``entry_for`` returns the
    entry to append or raises VoterChangeError, and ``on_appended`` runs after the append.
    """

    def __init__(
        self,
        core: RaftCore,
        elections: Elections,
        entry_for: Callable[[bytes], bytes],
        on_appended: Callable[[bytes], None],
    ) -> None:
        self._core = core
        self._elections = elections
        self._entry_for = entry_for
        self._on_appended = on_appended
        self.paused_until = float("-inf")  # The leader appends nothing during a transfer.
        self._pending: dict[int, _Pending] = {}  # by request ID
        self._pending_bytes = 0
        self._queue: deque[int] = deque()  # requests that are not yet appended or forwarded
        self._forwarded: list[tuple[str, Propose]] = []  # received from followers in this tick
        self._waiting_at: dict[int, list[int]] = {}  # log index -> requests appended there
        self._completed: list[tuple[Callback, Proposal]] = []
        # A random start keeps request IDs unique across restarts.
        self._next_id = core.rng.getrandbits(48) << 14

    def add(self, command: bytes, deadline: float, callback: Callback) -> None:
        """Queue a command, whose first byte is its kind. ``callback`` gets the outcome, once."""
        settings = self._core.settings
        size = self._pending_bytes + len(command)
        if len(self._pending) >= settings.pending_limit or size > settings.pending_bytes:
            rejection = Proposal(Outcome.NOT_APPLIED, reason="too many proposals")
            self._completed.append((callback, rejection))
            return
        self._pending_bytes = size
        self._enqueue(_Pending(command, deadline, callback))

    def _enqueue(self, pending: _Pending) -> None:
        self._next_id += 1
        self._pending[self._next_id] = pending
        self._queue.append(self._next_id)

    def dispatch(self) -> bool:
        """Append the queued proposals, or forward them. Return whether the log has grown."""
        core = self._core
        if self._queue and not core.is_leader:
            leader = self._elections.reachable_leader()
            if leader is not None:
                self._forward(leader)
        last_index = core.wal.last
        forwarded = self._forwarded
        self._forwarded = []
        for name, message in forwarded:
            self._append_forwarded(name, message)
        if self._queue and core.is_leader and now() >= self.paused_until:
            self._append_own()
        return core.wal.last > last_index

    def _append_own(self) -> None:
        budget = self._budget()
        term = self._core.term
        while self._queue:
            request_id = self._queue.popleft()
            pending = self._pending.get(request_id)
            if pending is None:
                continue
            if not budget.take(pending.command):
                self._complete(request_id, Proposal(Outcome.NOT_APPLIED, reason=NO_QUORUM))
                continue
            try:
                index = self._append(pending.command)
            except VoterChangeError as error:
                self._complete(request_id, Proposal(Outcome.NOT_APPLIED, reason=str(error)))
                continue
            pending.leader = self._core.name
            pending.term = term
            self._waiting_at.setdefault(index, []).append(request_id)

    def _budget(self) -> _Budget:
        core = self._core
        uncommitted = core.wal.slice(core.commit_index + 1, core.wal.last + 1)
        size = sum(len(command) for command, _, _ in uncommitted)
        return _Budget(
            entries=core.settings.uncommitted_limit - len(uncommitted),
            size=core.settings.uncommitted_bytes - size,
        )

    def _append(self, command: bytes) -> int:
        """Append the entry for a proposal and return its index. Raises VoterChangeError."""
        wal = self._core.wal
        is_special = command[:1] != COMMAND_ENTRY
        if is_special:
            command = self._entry_for(command)
        index = wal.last + 1
        wal.append((command, index, self._core.term))
        if is_special:
            self._on_appended(command)
        return index

    def _forward(self, leader: str) -> None:
        items: list[tuple[int, bytes]] = []
        size = 0
        while self._queue:
            request_id = self._queue.popleft()
            pending = self._pending.get(request_id)
            if pending is None:
                continue
            pending.leader = leader
            items.append((request_id, pending.command))
            size += len(pending.command)
            if size >= _FORWARD_BATCH_BYTES:
                self._core.send(leader, Propose(self._core.term, tuple(items)))
                items = []
                size = 0
        if items:
            self._core.send(leader, Propose(self._core.term, tuple(items)))

    def on_propose(self, name: str, message: Propose) -> None:
        """Queue the commands that a follower has forwarded, for ``dispatch`` to append."""
        self._forwarded.append((name, message))

    def _append_forwarded(self, name: str, message: Propose) -> None:
        """Append or refuse a follower's proposals, and reply with their indexes."""
        core = self._core
        is_accepting = core.is_leader and core.term == message.term and now() >= self.paused_until
        if not is_accepting or self._budget().is_exhausted:
            refusals = tuple((request_id, _REFUSED) for request_id, _ in message.items)
            core.send(name, Proposed(core.term, refusals, NO_QUORUM if is_accepting else ""))
            return
        indexes: list[tuple[int, int]] = []
        reason = ""
        for request_id, command in message.items:
            try:
                indexes.append((request_id, self._append(command)))
            except VoterChangeError as error:
                indexes.append((request_id, _REFUSED))
                reason = str(error)
        core.send(name, Proposed(core.term, tuple(indexes), reason))

    def on_proposed(self, name: str, message: Proposed) -> None:
        """Record the index and term at which the leader appended each forwarded proposal."""
        for request_id, index in message.items:
            pending = self._pending.get(request_id)
            if pending is None or pending.leader != name or pending.term:
                continue
            if index == _REFUSED:
                self._on_refused(request_id, pending, message.reason)
            elif index <= self._core.last_applied:
                # The entry was applied before this reply arrived, so its result is lost.
                proposal = Proposal(Outcome.UNKNOWN, reason="the leader's reply came too late")
                self._complete(request_id, proposal)
            else:
                pending.term = message.term
                self._waiting_at.setdefault(index, []).append(request_id)

    def _on_refused(self, request_id: int, pending: _Pending, reason: str) -> None:
        """Fail a proposal that was refused with a reason; otherwise retry it with the next leader.

        The retry is safe, because a refused command was not appended. It gets a new request ID, so
        that a late duplicate of this refusal cannot be mistaken for the reply to the retry.
        """
        if reason:
            self._complete(request_id, Proposal(Outcome.NOT_APPLIED, reason=reason))
            return
        if pending.leader is not None:
            self._elections.on_refusal(pending.leader)
        pending.leader = None
        del self._pending[request_id]
        self._enqueue(pending)

    def on_disconnect(self, name: str) -> None:
        """Complete unanswered proposals to ``name`` as UNKNOWN: it may have received them."""
        for request_id, pending in list(self._pending.items()):
            if pending.leader == name and not pending.term:
                self._complete(request_id, Proposal(Outcome.UNKNOWN, reason=f"lost {name}"))

    def on_applied(self, index: int, term: int, proposal: Proposal) -> None:
        """Complete the proposals at ``index``, where an entry of ``term`` was just applied."""
        for request_id in self._waiting_at.pop(index, ()):
            pending = self._pending.get(request_id)
            if pending is None:
                continue
            if pending.term == term:
                self._complete(request_id, proposal)
            else:
                # Another leader's entry is committed at this index, so the proposal never will be.
                dropped = Proposal(Outcome.NOT_APPLIED, reason="a new leader dropped it")
                self._complete(request_id, dropped)

    def on_snapshot_installed(self, snapshot_index: int) -> None:
        """Complete the proposals that a snapshot covers as UNKNOWN: it holds no results."""
        for index in [index for index in self._waiting_at if index <= snapshot_index]:
            for request_id in self._waiting_at.pop(index):
                self._complete(request_id, Proposal(Outcome.UNKNOWN, reason="a snapshot covers it"))

    def expire(self) -> None:
        """Complete the proposals whose deadline has passed, allowing extra time for slow disks."""
        time = now() - self._core.timeouts.extension_s
        for request_id, pending in list(self._pending.items()):
            if pending.deadline >= time:
                continue
            if pending.leader is None:
                self._complete(request_id, Proposal(Outcome.NOT_APPLIED, reason="no leader"))
            else:
                self._complete(request_id, Proposal(Outcome.UNKNOWN, reason="no answer in time"))
        # Without a leader, nothing else removes expired requests from the queue.
        while self._queue and self._queue[0] not in self._pending:
            self._queue.popleft()

    def cancel_all(self, reason: str) -> None:
        """Complete all pending proposals, because this server is stopping."""
        for request_id, pending in list(self._pending.items()):
            outcome = Outcome.NOT_APPLIED if pending.leader is None else Outcome.UNKNOWN
            self._complete(request_id, Proposal(outcome, reason=reason))

    def take_completed(self) -> list[tuple[Callback, Proposal]]:
        """Return and clear the outcomes of finished proposals. Report them only after the fsync."""
        completed = self._completed
        self._completed = []
        return completed

    def _complete(self, request_id: int, proposal: Proposal) -> None:
        pending = self._pending.pop(request_id, None)
        if pending is not None:
            self._pending_bytes -= len(pending.command)
            self._completed.append((pending.callback, proposal))
