"""Who the servers are: entries of the log, one server added or removed at a time.

A set of servers counts from the moment its entry is in a server's log, not from its commit (Raft
thesis, 4.1), and the next change waits for that commit and for an entry of the leader's own term.
A server that is added first gets the log without a vote, so that a dead or slow one does not
weaken the quorum. The leader is never removed: it hands over first.
"""

import logging
from dataclasses import replace

import msgspec

from wgmap_cluster.log.interface import Member, MemberStatus, RefusedError
from wgmap_cluster.log.raft.library import Library, now
from wgmap_cluster.log.raft.messages import Note
from wgmap_cluster.log.raft.transport import Transport
from wgmap_cluster.log.raft.wal import OWN, Entry

log = logging.getLogger(__name__)

REGULAR, MEMBERS = b"\x00", b"\x02"  # kinds of entries; 1 is the library's empty one
CHANGE, HAND_OVER = b"\x03", b"\x04"  # requests to the leader, which are no entries
_LEARNER_S = 5.0  # a server that is being added is forgotten so long after the last request
_CAUGHT_UP = 100  # entries behind the leader


class MembershipChange(msgspec.Struct, frozen=True):
    """A request to the leader: add a server, or remove one."""

    add: bool
    member: Member

    def pack(self) -> bytes:
        """Return it as a command."""
        return CHANGE + msgspec.msgpack.encode(self)

    @classmethod
    def unpack(cls, command: bytes) -> "MembershipChange":
        """Read a command; raises RefusedError."""
        try:
            return msgspec.msgpack.decode(command[1:], type=cls)
        except msgspec.DecodeError as error:
            msg = "not a change of servers"
            raise RefusedError(msg) from error


def pack_members(members: tuple[Member, ...]) -> bytes:
    """Return a set of servers as the command of an entry."""
    return MEMBERS + msgspec.msgpack.encode(members)


def unpack_members(command: bytes) -> tuple[Member, ...]:
    """Read what pack_members wrote."""
    return msgspec.msgpack.decode(command[1:], type=tuple[Member, ...])


class Membership:
    """The servers as the log of this one has them."""

    def __init__(self, name: str, before: tuple[Member, ...], before_index: int) -> None:
        self._name = name
        self._before = before  # the servers as of before_index, the entries behind it count more
        self._before_index = before_index
        self.members = before
        self.index = before_index
        self.committed = before
        self.learner: Member | None = None
        self._learner_until = float("-inf")

    def replace_base(self, members: tuple[Member, ...], index: int) -> None:
        """Take from a snapshot who the servers are as of ``index``."""
        self._before, self._before_index = members, index

    def refresh(self, entries: list[Entry]) -> None:
        """Read the entries again, after some were added or truncated."""
        self.members, self.index = self._before, self._before_index
        for command, index, _ in reversed(entries):
            if index <= self._before_index:
                break
            if command[:1] == MEMBERS:
                self.members, self.index = unpack_members(command), index
                break
        if self.learner in self.members:
            self.learner = None

    def at(self, entries: list[Entry], index: int) -> tuple[Member, ...]:
        """Return the servers as of ``index``."""
        view = Membership(self._name, self._before, self._before_index)
        view.refresh(entries[: index - entries[0][1] + 1])
        return view.members

    def others(self) -> set[str]:
        """Return the names of the other servers."""
        return {member.name for member in self.members} - {self._name}

    def connectable(self) -> tuple[Member, ...]:
        """Return the servers to stay connected to.

        These are the servers, one that is being added, and, while the last change is not known to
        be committed, the servers before it: a leader that this server has only just removed may be
        the one that has to take that change back.
        """
        extra = () if self.learner is None else (self.learner,)
        wanted = {member.name: member for member in (*self.committed, *self.members, *extra)}
        return tuple(wanted.values())

    def store(self, name: str) -> bytes:
        """Return the disk with which a server was added; b"" where the log does not tell."""
        by_name = {member.name: member.store for member in (*self.committed, *self.members)}
        return by_name.get(name, b"")

    def translate(self, node: Library, command: bytes, answering: set[str]) -> bytes:
        """On the leader: turn a request into the entry to append. Raises RefusedError.

        ``answering`` are the servers that answer it at present.
        """
        change = MembershipChange.unpack(command)
        first = node.first_of_term
        if first is None or node.commit < first or node.commit < self.index:
            msg = "another change is not committed yet"
            raise RefusedError(msg)
        members = self._changed(node, change, answering)
        self._require_quorum(members, answering)
        return pack_members(members)

    def _changed(
        self, node: Library, change: MembershipChange, answering: set[str]
    ) -> tuple[Member, ...]:
        known = {member.name: member for member in self.members}
        if not change.add:
            if change.member.name == self._name:
                msg = "it is the leader; transfer leadership first"
                raise RefusedError(msg)
            return tuple(m for m in self.members if m.name != change.member.name)
        if known.get(change.member.name) == change.member:
            return self.members
        if change.member.name in known:
            msg = "a server of that name has another address; remove it first"
            raise RefusedError(msg)
        self._require_caught_up(node, change.member, answering)
        store = node.wal.stores.get(change.member.name, b"")
        return (*self.members, replace(change.member, store=store))

    def _require_quorum(self, members: tuple[Member, ...], answering: set[str]) -> None:
        """Refuse a set that could not even commit itself: it would stop the whole cluster."""
        silent = {member.name for member in members} - answering - {self._name}
        if 2 * len(silent) >= len(members):
            msg = f"too many of those that stay do not answer: {', '.join(sorted(silent))}"
            raise RefusedError(msg)

    def _require_caught_up(self, node: Library, member: Member, answering: set[str]) -> None:
        if self.learner is not None and self.learner != member:
            msg = f"{self.learner.name} is being added"
            raise RefusedError(msg)
        self.learner = member
        self._learner_until = now() + _LEARNER_S
        match = node.matches().get(member.name, 0)
        if match + _CAUGHT_UP < node.wal.last:
            msg = f"{member.name} is catching up ({match} of {node.wal.last})"
            raise RefusedError(msg)
        if member.name not in answering:
            msg = f"{member.name} does not answer"
            raise RefusedError(msg)

    def forget_learner(self, *, leading: bool) -> bool:
        """Drop a server that nobody asks to add any more; True if one was dropped."""
        if self.learner is None or (leading and now() < self._learner_until):
            return False
        self.learner = None
        return True


class Others:
    """The other servers as one of them sees them: their notes, and which disks they have."""

    def __init__(self, node: Library, membership: Membership, wire: Transport) -> None:
        self._node, self._membership, self._wire = node, membership, wire
        self._note, self._note_due = b"", 0.0
        self._notes: dict[str, bytes] = {}

    # Notes.
    def publish(self, note: bytes) -> None:
        """Set this server's note; sent with the next housekeeping if it is new."""
        if note != self._note:
            self._note, self._note_due = note, 0.0

    def notify_soon(self) -> None:
        """Send the note again: there is somebody new to tell."""
        self._note_due = 0.0

    def tell(self, time: float) -> None:
        """Send the note where it is due."""
        if time < self._note_due:
            return
        self._note_due = time + self._node.settings.note_interval_s
        for name in self._membership.others():
            if self._wire.connected(name):
                self._node.send(name, Note(self._note))

    def noted(self, name: str, note: bytes) -> None:
        """Take another server's note."""
        self._notes[name] = note

    def status(self) -> dict[str, MemberStatus]:
        """Return what is known of each."""
        return {
            name: MemberStatus(name, self._wire.connected(name), self._notes.get(name, b""))
            for name in sorted(self._membership.others())
        }

    # Disks.
    def store(self) -> bytes:
        """Return the identity of this server's disk."""
        return self._node.wal.stores[OWN]

    def admit(self, name: str, store: bytes) -> bool:
        """Tell whether ``name`` may connect: a server whose disk was wiped must be added again.

        It has forgotten what it acknowledged and how it voted; in its old place it could
        help to elect a leader without entries that are committed. What the log says counts before
        what this server remembers: it may have been away while another one was replaced.
        """
        stores = self._node.wal.stores
        expected = self._membership.store(name) or stores.get(name, store)
        if expected != store:
            log.error("%s has an empty or replaced disk; remove it, then add it", name)
            return False
        if name not in stores:
            self._node.wal.set_stores({**stores, name: store})
        return True

    def forget_stores(self) -> None:
        """Forget the disks of servers that are none any more."""
        stores = self._node.wal.stores
        known = {member.name for member in self._membership.connectable()}
        kept = {name: store for name, store in stores.items() if name in known}
        if kept.keys() != stores.keys() - {OWN}:
            self._node.wal.set_stores(kept)
