"""Cluster membership: single-server changes through the log (Raft thesis, chapter 4).

A *configuration* is the set of voting members, stored as a log entry. It takes effect on a server
as soon as it is in that server's log, before it is committed (4.1). The leader accepts the next
change only when that entry, and an entry of its own term, are committed.

A new server first catches up as a *learner*, without a vote, so that a dead or slow server cannot
weaken the quorum (4.2.1). The leader is never removed: it transfers leadership first (4.2.2).
"""

from dataclasses import replace

import msgspec

from wgmap.daemon.log import Logger
from wgmap_cluster.log.interface import MemberStatus
from wgmap_cluster.log.raft.library import RaftCore, now
from wgmap_cluster.log.raft.messages import PublishedNote
from wgmap_cluster.log.raft.transport import Transport
from wgmap_cluster.log.raft.wal import OWN_DISK, Entry
from wgmap_cluster.log.voters import Member, VoterChangeError

_LOG = Logger("raft")

# The first byte of a log entry is its kind.
COMMAND_ENTRY = b"\x00"  # a command for the state machine
NO_OP_ENTRY = b"\x01"  # The library begins each term with one.
MEMBERS_ENTRY = b"\x02"  # a configuration
# These kinds are proposed like entries, but the leader handles them instead of appending them.
CHANGE_REQUEST = b"\x03"  # a MembershipChange
TRANSFER_REQUEST = b"\x04"  # a leadership transfer, followed by the target's name, if any

_LEARNER_TIMEOUT_S = 5.0  # A learner is dropped this long after the last request to add it.
_MAX_LEARNER_LAG = 100  # A learner has caught up when it lacks at most this many entries.


class MembershipChange(msgspec.Struct, frozen=True):
    """A request to the leader to add or remove one server."""

    add: bool
    member: Member

    def pack(self) -> bytes:
        """Encode the request for ``Proposals.add``."""
        return CHANGE_REQUEST + msgspec.msgpack.encode(self)

    @classmethod
    def unpack(cls, request: bytes) -> "MembershipChange":
        """Decode a request. Raises VoterChangeError if it is malformed."""
        try:
            return msgspec.msgpack.decode(request[1:], type=cls)
        except msgspec.DecodeError as error:
            msg = "malformed membership change"
            raise VoterChangeError(msg) from error


def pack_members(members: tuple[Member, ...]) -> bytes:
    """Encode a Raft configuration (the voting servers) as the command of a log entry."""
    return MEMBERS_ENTRY + msgspec.msgpack.encode(members)


def unpack_members(command: bytes) -> tuple[Member, ...]:
    """Decode a Raft configuration (the voting servers) from the command of a log entry."""
    return msgspec.msgpack.decode(command[1:], type=tuple[Member, ...])


class Membership:
    """The Raft configuration (the voting servers) according to this server's log.

    ``name`` and ``disk_id`` identify this server. ``base`` is the configuration at ``base_index``,
    from the snapshot or the known servers. Configuration entries after that index override it.
    """

    def __init__(
        self, name: str, disk_id: bytes, base: tuple[Member, ...], base_index: int
    ) -> None:
        self._name = name
        self._disk_id = disk_id
        self._base = base
        self._base_index = base_index
        self.members = base  # the latest configuration, committed or not
        self.index = base_index  # the log index of that configuration
        self.committed = base  # the latest committed configuration; RaftNode updates it
        self.learners: dict[Member, float] = {}  # with their deadlines; only on the leader

    @property
    def is_voter(self) -> bool:
        """Whether the Raft configuration lists this server as a voter, by both name and disk ID.

        The name is not enough: a replacement server that replays the log may find its predecessor's
        name in an old configuration, and two such servers could take themselves for a majority.
        """
        return any(
            member.name == self._name and member.store in (b"", self._disk_id)
            for member in self.members
        )

    def replace_base(self, members: tuple[Member, ...], index: int) -> None:
        """Adopt the configuration of a new snapshot that ends at ``index``."""
        self._base = members
        self._base_index = index

    def refresh(self, entries: list[Entry]) -> None:
        """Find the latest configuration again, after entries were appended or truncated."""
        self.members, self.index = self._find_latest(entries)
        for member in self.members:
            self.learners.pop(member, None)

    def members_at(self, entries: list[Entry], index: int) -> tuple[Member, ...]:
        """Return the configuration in effect at ``index``."""
        _, first_index, _ = entries[0]
        members, _ = self._find_latest(entries[: index - first_index + 1])
        return members

    def _find_latest(self, entries: list[Entry]) -> tuple[tuple[Member, ...], int]:
        for command, index, _ in reversed(entries):
            if index <= self._base_index:
                break
            if command[:1] == MEMBERS_ENTRY:
                return unpack_members(command), index
        return self._base, self._base_index

    def others(self) -> set[str]:
        """Return the names of all members except this server."""
        return {member.name for member in self.members} - {self._name}

    def connectable(self) -> tuple[Member, ...]:
        """Return the servers to stay connected to: the members and the learners.

        Members of the last committed configuration are included too. A server whose removal is not
        committed may become the leader, and must then be able to truncate that entry here.
        """
        servers = (*self.committed, *self.members, *self.learners)
        by_name = {member.name: member for member in servers}
        return tuple(by_name.values())

    def disk_id_of(self, name: str) -> bytes:
        """Return the disk ID with which a server was added, or b"" if the log has none."""
        by_name = {member.name: member.store for member in (*self.committed, *self.members)}
        return by_name.get(name, b"")

    def entry_for(self, core: RaftCore, request: bytes, responsive: set[str]) -> bytes:
        """On the leader, return the configuration entry for a packed ``MembershipChange``.

        ``responsive`` names the servers that have replied recently. Raises VoterChangeError if the
        change is invalid, or not safe yet.
        """
        change = MembershipChange.unpack(request)
        if core.noop_index is None or core.commit_index < max(core.noop_index, self.index):
            msg = "another change is not committed yet"
            raise VoterChangeError(msg)
        members = self._members_after(core, change, responsive)
        self._require_quorum(members, responsive)
        return pack_members(members)

    def _members_after(
        self, core: RaftCore, change: MembershipChange, responsive: set[str]
    ) -> tuple[Member, ...]:
        name = change.member.name
        if not change.add:
            if name == self._name:
                msg = "it is the leader; transfer leadership first"
                raise VoterChangeError(msg)
            # A learner would otherwise receive entries until its timeout.
            self.learners = {
                learner: until for learner, until in self.learners.items() if learner.name != name
            }
            return tuple(member for member in self.members if member.name != name)
        by_name = {member.name: member for member in self.members}
        if by_name.get(name) == change.member:
            return self.members
        if name in by_name:
            msg = "a server of that name has another address; remove it first"
            raise VoterChangeError(msg)
        self._require_caught_up(core, change.member, responsive)
        disk_id = core.wal.disk_ids.get(name, b"")
        return (*self.members, replace(change.member, store=disk_id))

    def _require_quorum(self, members: tuple[Member, ...], responsive: set[str]) -> None:
        """Refuse a configuration without a responsive majority: it would stop the cluster."""
        silent = {member.name for member in members} - responsive - {self._name}
        if 2 * len(silent) >= len(members):
            msg = f"too many of the remaining servers do not answer: {', '.join(sorted(silent))}"
            raise VoterChangeError(msg)

    def _require_caught_up(self, core: RaftCore, member: Member, responsive: set[str]) -> None:
        """Make ``member`` a learner, and refuse until it has caught up. The caller retries."""
        self.learners[member] = now() + _LEARNER_TIMEOUT_S
        match_index = core.match_indexes().get(member.name, 0)
        if match_index + _MAX_LEARNER_LAG < core.wal.last:
            msg = f"{member.name} is catching up ({match_index} of {core.wal.last})"
            raise VoterChangeError(msg)
        if member.name not in responsive:
            msg = f"{member.name} does not answer"
            raise VoterChangeError(msg)

    def expire_learners(self, *, is_leader: bool) -> bool:
        """Drop learners after their timeout or a loss of leadership. Return whether any was."""
        expired = [
            member
            for member, deadline in self.learners.items()
            if not is_leader or deadline <= now()
        ]
        for member in expired:
            del self.learners[member]
        return bool(expired)


class OtherServers:
    """Unreplicated state about the other Raft servers: their status notes and disk IDs."""

    def __init__(self, core: RaftCore, membership: Membership, transport: Transport) -> None:
        self._core = core
        self._membership = membership
        self._transport = transport
        self._own_note = b""
        self._note_due = 0.0
        self._notes: dict[str, bytes] = {}

    # Notes (see ReplicatedLog.publish).
    def publish(self, note: bytes) -> None:
        """Set this server's status note. A changed note is sent at once."""
        if note != self._own_note:
            self._own_note = note
            self._note_due = 0.0

    def resend_note(self) -> None:
        """Send the status note at once, because a server has just connected."""
        self._note_due = 0.0

    def send_note_if_due(self, time: float) -> None:
        """Send this server's periodic status note to all connected members, if it is due."""
        if time < self._note_due:
            return
        self._note_due = time + self._core.settings.note_interval_s
        note = PublishedNote(self._own_note, self._core.timeouts.peak_fsync_s)
        for name in self._membership.others():
            if self._transport.connected(name):
                self._core.send(name, note)

    def on_note(self, name: str, note: bytes) -> None:
        """Store the status note that another server has sent."""
        self._notes[name] = note

    def status(self) -> dict[str, MemberStatus]:
        """Return the connection state and latest note of every other member, by name."""
        return {
            name: MemberStatus(
                name,
                self._transport.connected(name),
                self._notes.get(name, b""),
                self._transport.refusal(name),
            )
            for name in sorted(self._membership.others())
        }

    # Disk IDs. Each write-ahead log gets a random ID when it is created.
    def own_disk_id(self) -> bytes:
        """Return the ID of this server's disk."""
        return self._core.wal.disk_ids[OWN_DISK]

    def admit(self, name: str, disk_id: bytes) -> bool:
        """Return whether ``name`` may connect with this disk, and remember the first disk seen.

        A server with a wiped disk has forgotten its votes and acknowledgements, so it could help to
        elect a leader that lacks committed entries. It must be removed and added again.

        The ID in the configuration overrides the remembered ID, because ``name`` may have been
        replaced while this server was down. A server without a vote admits every disk: it may be
        replaying a configuration from before the leader's disk.
        """
        if not self._membership.is_voter:
            return True
        remembered = self._core.wal.disk_ids
        expected = self._membership.disk_id_of(name) or remembered.get(name, disk_id)
        if expected != disk_id:
            _LOG.error(f"{name} has an empty or replaced disk, and must be replaced")
            return False
        if name not in remembered:
            self._core.wal.set_disk_ids({**remembered, name: disk_id})
        return True

    def prune_disk_ids(self) -> None:
        """Forget the disk IDs of removed servers."""
        remembered = self._core.wal.disk_ids
        names = {member.name for member in self._membership.connectable()}
        kept = {name: disk_id for name, disk_id in remembered.items() if name in names}
        if kept.keys() != remembered.keys() - {OWN_DISK}:
            self._core.wal.set_disk_ids(kept)
