"""One server of the log: the library, hardened. Knows no loop, no socket and no thread.

Whoever drives it hands in messages, calls tick() and passes on what comes out. The order inside a
tick is the promise: messages are handled and entries appended, the write-ahead log is synced, and
only then do messages leave and outcomes reach their callers. So nothing is acknowledged, to a
server or to a caller, that a loss of power could take back.
"""

import logging
import math
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import TypeAlias

from wgmap.daemon.metrics.histogram import FINE_S, Histogram
from wgmap_cluster.log.interface import (
    CannotApplyError,
    Member,
    Outcome,
    Proposal,
    RefusedError,
    StateMachine,
)
from wgmap_cluster.log.raft import messages
from wgmap_cluster.log.raft.directory import SNAPSHOT_NAME, WAL_NAME, join, load
from wgmap_cluster.log.raft.disk import CorruptError, Disk
from wgmap_cluster.log.raft.elections import Elections
from wgmap_cluster.log.raft.library import Library, now
from wgmap_cluster.log.raft.membership import (
    CHANGE,
    HAND_OVER,
    MEMBERS,
    REGULAR,
    Others,
)
from wgmap_cluster.log.raft.proposals import Proposals
from wgmap_cluster.log.raft.reads import Reads
from wgmap_cluster.log.raft.replication import Follower, Leader
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.snapshot import Background, SnapshotMeta, SnapshotStore, in_thread
from wgmap_cluster.log.raft.transfer import Bridging, Handover
from wgmap_cluster.log.raft.transport import Transport
from wgmap_cluster.log.raft.wal import Entry, WriteAheadLog

log = logging.getLogger(__name__)

_HOUSEKEEPING_S = 0.01
_HELD = 4  # times the size that starts a snapshot: what an install may hold of the log
_SLOW_SYNC_S = 0.1
_HINT_S = 1.0  # how far the commit index on disk may lag while nothing is written

OnMessage: TypeAlias = Callable[[str, messages.Ask | messages.Answer], None]  # the log


class RaftNode(Library):
    """A server."""

    def __init__(  # noqa: PLR0913  # what a server is made of
        self,
        name: str,
        members: tuple[Member, ...],
        state_dir: Path,
        machine: StateMachine,
        wire: Transport,
        *,
        disk: Disk,
        settings: Settings,
        rng: Random,
        background: Background = in_thread,
    ) -> None:
        self._machine, self._wire = machine, wire
        self.snapshots = SnapshotStore(disk, state_dir / SNAPSHOT_NAME, background)
        wal = WriteAheadLog(disk, state_dir / WAL_NAME)
        self.membership = load(wal, self.snapshots, name, members)
        super().__init__(name, self.membership.others(), wal, settings, rng)
        self.others = Others(self, self.membership, wire)
        self.on_message: OnMessage = lambda *_: None
        self.elections = Elections(self, wire.connected)
        self.leading_side = Leader(self, self.elections, self.snapshots)
        self.following_side = Follower(self, self.elections)
        self.reads = Reads(self, self.elections, self.leading_side)
        self.proposals = Proposals(self, self.elections)
        self.bridging = Bridging(self, self.elections, self.proposals)
        self.handover = Handover(self, self.proposals, wire.connected)
        self.proposals.translate, self.proposals.appended = self._translate, self._on_appended
        self.fsyncs = Histogram(FINE_S)
        self._inbox: list[tuple[str, bytes]] = []
        self._outbox: list[tuple[str, messages.Message]] = []
        self._ahead: list[tuple[str, messages.Message]] = []
        self._last_sent = (0, 0)  # commit and last index when entries were last sent
        self._was_leading = False
        self._last_leader: str | None = None
        self._housekeeping_due = 0.0
        self._hint_due = 0.0
        self._known = {member.name: member for member in members}  # those that may connect
        self._knows_former = False  # whether some of them are not servers by this one's log
        self.applied = wal.first if self.snapshots.meta is None else self.snapshots.meta.index
        if self.snapshots.meta is not None:
            machine.restore(self.snapshots.pieces())
            self.raise_commit(self.applied)
        elif wal.first == 1:
            self.raise_commit(2)
        self._set_members()
        if not self.voters():
            self.election_now()  # there is nobody to wait for
        self.apply_committed()

    # In and out.
    def receive(self, name: str, frame: bytes) -> None:
        """Take a frame; it is handled in the next tick."""
        self._inbox.append((name, frame))

    def send(self, name: str, message: messages.Message) -> None:
        """Queue a message; it is sent after this tick's fsync, a leader's entries before it.

        Those promise nothing: this leader counts for them only once it has synced them (Raft
        thesis, 10.2.1), so that its disk and the others' work at the same time.
        """
        queue = self._ahead if isinstance(message, messages.AppendEntries) else self._outbox
        queue.append((name, message))

    def connection_changed(self, name: str) -> None:
        """Take note that a connection came or went."""
        self.leading_side.connection_changed(name)
        if not self._wire.connected(name):
            self.proposals.lost(name)
            self.reads.lost(name)
            if name == self.leader:
                self.elections.lost_leader()
        self.others.notify_soon()

    def tick(self) -> bool:
        """Do what there is to do; True if the next tick should follow at once. Raises LogError."""
        self._handle_inbox()
        if self.leading:
            self.leading_side.count()
        self.library_tick()
        self._check_role()
        appended = self.proposals.dispatch()  # counted by this leader in the next tick, synced
        if self.reads.pump() or self._has_updates():
            self.send_entries()
        self._feed()
        self._housekeeping()
        self._send(self._ahead)
        self._sync()  # the point before which nothing else leaves
        self._flush()
        return appended or self.commit > self.applied

    def gather_s(self) -> float:
        """Return how long a leader lets messages gather: they share a sync, and one message."""
        waiting = self.wal.last - self.commit if self.leading else 0
        return min(self.settings.gather_max_s, waiting * self.settings.gather_s)

    def _handle_inbox(self) -> None:
        inbox, self._inbox = self._inbox, []
        for name, frame in inbox:
            if name not in self._known:
                continue
            try:
                message = messages.decode(frame)
            except ValueError as error:  # its end of the connection is broken, not this server
                log.warning("%s sent %s", name, error)
                self.counters["malformed_frames"] += 1
                self._wire.drop(name, str(error))
                continue
            self._handle(name, message)

    def _handle(self, name: str, message: messages.Message) -> None:  # noqa: C901, PLR0912
        match message:
            case messages.AppendEntries():
                truncated = self.following_side.on_append(name, message)
                if truncated or any(entry[0][:1] == MEMBERS for entry in message.entries):
                    self._set_members()
                if self._knows_former and self._has_caught_up(name, message):
                    self._set_members(is_current=True)
            case messages.AppendReply():
                self.leading_side.on_reply(name, message)
            case messages.PreVote():
                self.elections.on_pre_vote(name, message)
                self.bridging.asked(name)
            case messages.PreVoteReply():
                self.elections.on_pre_vote_reply(name, message)
            case messages.RequestVote():
                self.elections.on_request_vote(name, message)
            case messages.VoteReply():
                self.elections.on_vote(name, message)
            case messages.TimeoutNow():
                self.elections.on_timeout_now(name, message)
            case messages.Install():
                self._install(name, message)
            case messages.InstallReply():
                self.leading_side.on_install_reply(name, message)
            case messages.Propose():
                self.proposals.on_propose(name, message)
            case messages.Proposed():
                self.proposals.on_proposed(name, message)
            case messages.ReadRequest():
                self.reads.on_request(name, message)
            case messages.ReadReply():
                self.reads.on_reply(name, message)
            case messages.Note():
                self.others.noted(name, message.data)
            case messages.Ask() | messages.Answer():
                self.on_message(name, message)

    def _flush(self) -> None:
        self._send(self._outbox)
        ended, self.proposals.ended = self.proposals.ended, []
        for done, proposal in ended:
            is_rejected = proposal.outcome is Outcome.NOT_APPLIED
            self.counters[f"proposals.{'rejected' if is_rejected else proposal.outcome.value}"] += 1
            done(proposal)

    def _sync(self) -> None:
        begun = now()
        if self.wal.sync():
            duration_s = now() - begun
            self.fsyncs.observe(duration_s)
            self.counters["slow_fsyncs"] += duration_s > _SLOW_SYNC_S

    def _send(self, queue: list[tuple[str, messages.Message]]) -> None:
        if not queue:
            return
        frames: dict[int, bytes] = {}  # several get one and the same message
        for name, message in queue:
            frame = frames.get(id(message))
            if frame is None:
                frame = frames[id(message)] = messages.encode(message)
            self._wire.send(name, frame)
        queue.clear()
        self._wire.flush()

    def _has_updates(self) -> bool:
        """Tell whether entries or a commit wait that the followers have not been sent."""
        return self.leading and (self.commit, self.wal.last) != self._last_sent

    def _check_role(self) -> None:
        if self._was_leading and not self.leading:
            self.leading_side.stop_leading()
        self._was_leading = self.leading
        if self.leading and self._knows_former:
            self._set_members()
        if self.leader != self._last_leader:
            self._last_leader = self.leader
            self.counters["leader_changes"] += 1
        self.handover.tick()

    def _housekeeping(self) -> None:
        time = now()
        if time < self._housekeeping_due:
            return
        self._housekeeping_due = time + _HOUSEKEEPING_S
        self.proposals.expire()
        if self.membership.forget_learner(leading=self.leading):
            self._set_members()
        self.others.tell(time)
        if time >= self._hint_due:
            self._hint_due = time + _HINT_S
            self.wal.flush_commit()

    # What the library asks for.
    def transferring(self) -> bool:
        """See Library."""
        return self.elections.transfer

    def may_campaign(self) -> bool:
        """See Library."""
        return self.elections.may_campaign()

    def send_entries(self) -> None:
        """See Library; one server gets at most a window ahead of what it takes."""
        self.heartbeat_sent()
        self._last_sent = (self.commit, self.wal.last)
        if self.leading:
            self.leading_side.hungry.clear()
            self._send_to({node.id for node in self.match_index}, least=-math.inf)

    def _feed(self) -> None:
        """Send on, between heartbeats, to those that have taken what they were sent."""
        hungry, self.leading_side.hungry = self.leading_side.hungry, set()
        if self.leading and hungry:
            self._send_to(hungry, least=1)

    def _send_to(self, names: set[str], least: float) -> None:
        """Send to those that have room for ``least`` bytes; 0 or less: a heartbeat at any rate."""
        for node in list(self.match_index):  # the voters, and a server that is being added
            if node.id in names and self._wire.connected(node.id):
                room = self.settings.window_bytes - self._wire.backlog(node.id)
                if room >= least:
                    self.leading_side.send(node, room)

    def apply_committed(self) -> None:
        """See Library; a bounded number in one tick."""
        start = self.applied + 1
        stop = min(self.commit + 1, start + self.settings.apply_batch)
        for entry in self.wal.slice(start, stop) if start < stop else ():
            proposal = self._apply(entry)
            self.applied = entry[1]
            self.proposals.applied(entry[1], entry[2], proposal)
            if entry[0][:1] == MEMBERS:
                self._set_members()

    def _apply(self, entry: Entry) -> Proposal:
        """Apply one entry; P10: an exception must not wedge one server and not the others."""
        command, index, _ = entry
        if command[:1] != REGULAR:
            return Proposal(Outcome.APPLIED, index)
        try:
            return Proposal(Outcome.APPLIED, index, self._machine.apply(index, command[1:]))
        except (MemoryError, CannotApplyError):
            raise  # would not happen alike everywhere: this server ends
        except Exception as error:
            log.exception("applying entry %d failed; this is a bug", index)
            return Proposal(Outcome.NOT_APPLIED, reason=f"a bug: {type(error).__name__}")

    def compact(self) -> None:
        """See Library: take a snapshot when enough was applied, cut the log when it is written."""
        if self.snapshots.poll():
            self.counters["snapshots_written"] += 1
            self._cut()
        meta, settings = self.snapshots.meta, self.settings
        unsaved = self.applied - (meta.index if meta is not None else 1)
        if self.snapshots.saving or unsaved <= 0:
            return
        grown = self.wal.size > settings.snapshot_bytes and unsaved > settings.retain_entries
        if self.snapshots.damaged:
            log.error(
                "rewriting the damaged snapshot %s: %s", self.snapshots.path, self.snapshots.damaged
            )
        if unsaved >= settings.snapshot_entries or grown or self.snapshots.damaged:
            self.take_snapshot()

    def take_snapshot(self) -> None:
        """Begin to write a snapshot of what is applied."""
        index = self.applied
        term = self.wal.term_at(index)
        if term is None:
            raise AssertionError(f"entry {index} is applied and not held")
        members = self.membership.at(self.wal.entries, index)
        self.snapshots.save(SnapshotMeta(index, term, members), self._machine.snapshot())

    def _cut(self) -> None:
        meta = self.snapshots.meta
        if meta is None:
            return
        self.membership.replace_base(meta.members, meta.index)
        cut = max(meta.index - self.settings.retain_entries, self._retained_from(meta.index))
        installing = self.leading_side.installs_from()
        if installing is not None and self.wal.size <= _HELD * self.settings.snapshot_bytes:
            cut = min(cut, installing)  # larger: so slow a follower restarts with a newer one
        if cut > self.wal.first:
            self.wal.compact(cut)

    def _retained_from(self, index: int) -> int:
        """Keep no more than half the size that starts a snapshot behind it."""
        budget = self.settings.snapshot_bytes // 2
        for entry in reversed(self.wal.slice(self.wal.first, index + 1)):
            budget -= len(entry[0])
            if budget < 0:
                return entry[1]
        return self.wal.first

    def _install(self, name: str, message: messages.Install) -> None:
        if not self.following_side.on_install(name, message, self.snapshots):
            return
        try:
            meta = self.snapshots.install()
        except CorruptError as error:
            log.error("%s sent a damaged snapshot: %s", name, error)  # noqa: TRY400
            self.following_side.reply_install(name, message, 0, done=False)
            return
        if meta.index <= self.applied:
            raise AssertionError(f"snapshot {meta.index} is older than {self.applied}")
        join(self.wal, meta)
        self.applied = meta.index
        self.raise_commit(meta.index)
        self._machine.restore(self.snapshots.pieces())
        self.membership.replace_base(meta.members, meta.index)
        self._set_members()
        self.proposals.skipped(meta.index)
        self.counters["snapshots_installed"] += 1
        self.following_side.reply_install(name, message, message.total, done=True)

    # Servers.
    def _set_members(self, *, is_current: bool = False) -> None:
        """Follow the log; former servers may still connect unless that is known to be current.

        An old part of the log may lack today's leader, from which the rest has to come.
        """
        self.membership.refresh(self.wal.entries)
        self.membership.committed = self.membership.at(self.wal.entries, self.commit)
        self.set_voters(self.membership.others())
        self.elections.member = any(m.name == self.name for m in self.membership.members)
        learner = self.membership.learner
        if learner is not None and learner.name not in self.voters():
            self.add_target(learner.name)
        self.others.forget_stores()
        present = {member.name: member for member in self.membership.connectable()}
        self._known = present if is_current or self.leading else self._known | present
        self._knows_former = len(self._known) > len(present)
        self._wire.set_members(tuple(self._known.values()))

    def _has_caught_up(self, name: str, message: messages.AppendEntries) -> bool:
        return name == self.leader and name in self.voters() and self.commit >= message.commit

    def _translate(self, command: bytes) -> bytes:
        """Return what to append for a command: itself, except for a change of servers."""
        if command[:1] == HAND_OVER:
            chosen = self.handover.begin(command[1:].decode(errors="replace") or None)
            msg = f"leadership is handed to {chosen}"
            raise RefusedError(msg)
        if command[:1] != CHANGE:
            return command
        learner = self.membership.learner
        try:
            return self.membership.translate(self, command, self.leading_side.answering())
        finally:
            if self.membership.learner != learner:
                self._set_members()

    def _on_appended(self, command: bytes) -> None:
        if command[:1] == MEMBERS:
            self._set_members()

    # Statistics.
    def stats(self) -> dict[str, int]:
        """Return counters and indexes; ``follower_lag.NAME``: entries that NAME lacks."""
        wal, meta = self.wal, self.snapshots.meta
        stats = {
            **self.counters,
            "term": self.term,
            "is_leader": int(self.leading),
            "first_index": wal.first,
            "last_index": wal.last,
            "commit_index": self.commit,
            "applied_index": self.applied,
            "log_bytes": wal.size,
            "snapshot_index": 0 if meta is None else meta.index,
            "connected_servers": sum(
                self._wire.connected(name) for name in self.membership.others()
            ),
        }
        matches = self.matches() if self.leading else {}
        return stats | {f"follower_lag.{name}": wal.last - at for name, at in matches.items()}

    def close(self) -> None:
        """Sync, end all proposals and close the files."""
        self.proposals.end_all("this server stops")
        self.reads.end_all()
        self.leading_side.stop_leading()
        self.snapshots.drop_incoming()
        self.wal.flush_commit()
        self.wal.sync()
        self.wal.close()
        self._outbox.clear()
        self._ahead.clear()
        self._flush()

    def abandon(self) -> None:
        """End all proposals as unknown and touch the disk no more: it failed."""
        self.proposals.end_all("the log failed")
        self.reads.end_all()
        self.wal.close()
        self._outbox.clear()
        ended, self.proposals.ended = self.proposals.ended, []
        for done, proposal in ended:
            done(Proposal(Outcome.UNKNOWN, reason=proposal.reason or "the log failed"))
