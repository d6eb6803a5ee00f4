"""The adapter to PySyncObj, and the only module that touches its internals.

The library holds a server's Raft state, except for the commit index, and its tick runs the timers
for elections, heartbeats and stepping down. Its storage, messages, transport and commit counting
are replaced (ADR 3) by overriding private members. So its version is pinned, and importing this
module checks the version and every private method in use.

The import also patches the library for the whole process, without any state of a single server. It
disables pickle, and installs a clock that counts suspended time and that simulations can replace.
"""

import _socket
import socket
from collections import Counter
from collections.abc import Callable
from enum import Enum
from operator import attrgetter
from random import Random
from typing import Any, NoReturn

import pysyncobj.pickle
import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.poller import Poller
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from wgmap import clock
from wgmap_cluster.log.raft.messages import Message, RequestVote
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.timeouts import Timeouts
from wgmap_cluster.log.raft.wal import WriteAheadLog

# Importing PySyncObj replaces socket.inet_ntop with a version that works only on Windows. Netlink
# needs the original.
socket.inet_ntop = _socket.inet_ntop

PINNED_VERSION = "0.3.17"
# Names without a leading underscore are name-mangled in the library: _SyncObj__NAME.
_PRIVATE_METHODS = (
    "_onTick",
    "_checkCommandsToApply",
    "applyLogEntries",
    "sendAppendEntries",
    "connectedToAnyone",
    "onBecomeLeader",
    "setCurrentTerm",
    "setState",
    "tryLogCompaction",
    "loadDumpFile",
    "onMessageReceived",
    "generateRaftTimeout",
    "doApplyCommand",
    "onLeaderChanged",
)


class Role(Enum):
    """The role of a server in Raft."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"


_ROLES = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)  # indexed by the library's state number
_FOLLOWER_STATE = _ROLES.index(Role.FOLLOWER)

Now = Callable[[], float]
_clock: list[Now] = [clock.now]


def use_clock(source: Now) -> None:
    """Make all servers in this process read the time from ``source``. For simulations only."""
    _clock[0] = source


def now() -> float:
    """Return the monotonic time in seconds, for the library and this whole package."""
    return _clock[0]()


def _refuse_pickle(*_args: object, **_kwargs: object) -> NoReturn:
    msg = "pickle is not used here"
    raise RuntimeError(msg)


def _check_library() -> None:
    """Raise ImportError unless PySyncObj is the version that this layer was tested with."""
    if VERSION != PINNED_VERSION:
        msg = f"PySyncObj {VERSION} is installed, {PINNED_VERSION} is required"
        raise ImportError(msg)
    for name in _PRIVATE_METHODS:
        attribute = name if name.startswith("_") else f"_SyncObj__{name}"
        if not hasattr(SyncObj, attribute):
            msg = f"PySyncObj has no {attribute}"
            raise ImportError(msg)


_check_library()
for _name in ("load", "loads", "dump", "dumps"):
    setattr(pysyncobj.pickle, _name, _refuse_pickle)
pysyncobj.syncobj.monotonicTime = now


class _NoPoller(Poller):  # type: ignore[misc]  # The library has no type hints.
    def poll(self, timeout: float) -> None:
        """Return at once: the caller of ``tick()`` waits for I/O."""


class _Journal(Journal):  # type: ignore[misc]
    """Presents the write-ahead log as the library's journal."""

    def __init__(self, wal: WriteAheadLog) -> None:
        self._wal = wal

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._wal.append((command, idx, term))

    def __getitem__(self, item: Any) -> Any:
        return self._wal.entries[item]

    def __len__(self) -> int:
        return len(self._wal.entries)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        self._wal.set_term(term, votedForNodeId)


class _VoteTransport(Transport):  # type: ignore[misc]
    """Translates the only message that the library still sends itself: the request for a vote."""

    def __init__(self, core: "RaftCore") -> None:
        super().__init__(None, None, None)
        self._core = core

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        if message["type"] != "request_vote":
            raise AssertionError(message["type"])
        request = RequestVote(
            term=message["term"],
            last_index=message["last_log_index"],
            last_term=message["last_log_term"],
            transfer=self._core.is_transfer_election(),
        )
        self._core.send(node.id, request)
        return True


def _private(name: str) -> Any:
    """Return a property that reads and writes a private attribute of the library."""
    mangled = f"_SyncObj__{name}"
    return property(attrgetter(mangled), lambda self, value: setattr(self, mangled, value))


class RaftCore(SyncObj):  # type: ignore[misc]
    """A PySyncObj server whose private state is exposed under the names of the Raft paper.

    ``RaftNode`` implements the hooks. The library's own journal, serializer, messages and pickled
    commands are disabled here.
    """

    def __init__(
        self, name: str, others: set[str], wal: WriteAheadLog, settings: Settings, rng: Random
    ) -> None:
        self.name = name
        self.wal = wal
        self.settings = settings
        self.timeouts = Timeouts(settings)
        self.rng = rng
        self.counters: Counter[str] = Counter()  # since the start; see admin/metrics.py
        nodes = [Node(other) for other in sorted(others)]
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=settings.heartbeat_s,
            raftMinTimeout=settings.election_min_s,
            raftMaxTimeout=settings.election_max_s,
            leaderFallbackTimeout=settings.fallback_s,
            connectionTimeout=settings.connection_timeout_s,
            commandsWaitLeader=False,
            appendEntriesUseBatch=True,
            dynamicMembershipChange=False,
            useFork=False,
        )
        super().__init__(Node(name), nodes, conf, transport=_VoteTransport(self))
        self._poller = _NoPoller()
        self._SyncObj__raftLog = _Journal(wal)
        self.term = max(wal.term, wal.last_term)
        self.voted_for = wal.vote
        self.commit_index = wal.commit  # Only advance_commit changes it.
        self.last_applied = wal.first
        self._SyncObj__needLoadDumpFile = False

    # State on all servers (Raft paper, figure 2).
    term: int = _private("raftCurrentTerm")
    voted_for: str | None = _private("votedForNodeId")
    last_applied: int = _private("raftLastApplied")

    # State on the leader. The keys are the library's Node objects, whose ``id`` is a server's name.
    noop_index: int | None = _private("noopIDx")  # of the no-op entry that began this term
    next_index: dict[Any, int] = _private("raftNextIndex")  # the next entry to send
    match_index: dict[Any, int] = _private("raftMatchIndex")  # the last entry known to be stored
    last_response: dict[Any, float] = _private("lastResponseTime")

    @property
    def role(self) -> Role:
        """The role of this server."""
        role: Role = _ROLES[self._SyncObj__raftState]
        return role

    @property
    def is_leader(self) -> bool:
        """Whether this server believes that it is the leader. It may have been deposed."""
        return self.role is Role.LEADER

    @property
    def leader(self) -> str | None:
        """The name of the leader, or None if this server knows of none."""
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @leader.setter
    def leader(self, name: str | None) -> None:
        self._SyncObj__raftLeader = None if name is None else Node(name)

    def voters(self) -> set[str]:
        """Return the names of the voting members, without this server."""
        return {str(node.id) for node in self._SyncObj__otherNodes}

    def match_indexes(self) -> dict[str, int]:
        """Return ``match_index`` by server name."""
        return {node.id: index for node, index in self.match_index.items()}

    def set_voters(self, names: set[str]) -> None:
        """Set the other voting Raft servers, and stop replicating to any server not among them."""
        nodes = {Node(name) for name in names}
        for node in set(self.match_index) - nodes:
            self.next_index.pop(node, None)
            self.match_index.pop(node, None)
            self.last_response.pop(node, None)
        for node in nodes:
            self.next_index.setdefault(node, self.wal.last + 1)
            self.match_index.setdefault(node, 0)
            self.last_response.setdefault(node, now())
        self._SyncObj__otherNodes = nodes

    def add_learner(self, name: str) -> None:
        """Replicate to a server that has no vote yet."""
        node = Node(name)
        self.next_index.setdefault(node, self.wal.last + 1)
        self.match_index.setdefault(node, 0)

    # State transitions.
    def advance_commit(self, index: int) -> None:
        """Raise the commit index to ``index``. It never decreases."""
        if index > self.commit_index:
            self.commit_index = index
            self.wal.commit = index

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Set the Raft term and this server's vote. They are synced before any reply is sent."""
        self._SyncObj__setCurrentTerm(term, voted_for)

    def become_follower(self, leader: str | None) -> None:
        """Become a follower of ``leader``, which is None if unknown."""
        self._SyncObj__setState(_FOLLOWER_STATE)
        self.leader = leader

    def become_leader(self) -> None:
        """Become the leader. The library appends the term's no-op entry (Raft paper, 8)."""
        self.counters["elections_won"] += 1
        self._SyncObj__onBecomeLeader()

    # Timers.
    def reset_election_timer(self) -> None:
        """Restart the election timer with a new random timeout."""
        self._SyncObj__raftElectionDeadline = now() + self._SyncObj__generateRaftTimeout()

    def shorten_election_timer(self, seconds: float) -> None:
        """Make the election timer expire within ``seconds``."""
        deadline = self._SyncObj__raftElectionDeadline
        self._SyncObj__raftElectionDeadline = min(deadline, now() + seconds)

    def expire_election_timer(self) -> None:
        """Make the election timer expire the next time that PySyncObj checks its timers."""
        self._SyncObj__raftElectionDeadline = float("-inf")

    def reset_heartbeat_timer(self) -> None:
        """Schedule the next heartbeat one interval from now."""
        self._SyncObj__newAppendEntriesTime = now() + self.settings.heartbeat_s

    def library_tick(self) -> None:
        """Run one step of PySyncObj's main loop: its timers, and the hooks that are due."""
        self.conf.leaderFallbackTimeout = self.timeouts.fallback_s
        self._onTick(0)

    # Hooks.
    def send(self, name: str, message: Message) -> None:
        """Queue a message to another Raft server, to be sent when the current ``tick()`` ends."""
        raise NotImplementedError

    def is_transfer_election(self) -> bool:
        """Return whether this server is a candidate because of a leadership transfer."""
        raise NotImplementedError

    def may_campaign(self) -> bool:
        """Return whether to become a candidate, now that the election timer has expired."""
        raise NotImplementedError

    def send_entries(self) -> None:
        """Send entries or heartbeats to all followers."""
        raise NotImplementedError

    def update_commit_index(self) -> None:
        """On the leader, commit the entries that a quorum has on disk."""
        raise NotImplementedError

    def apply_committed(self) -> None:
        """Apply committed entries to the state machine."""
        raise NotImplementedError

    def compact(self) -> None:
        """Take a snapshot or compact the log, if either is due."""
        raise NotImplementedError

    # Overrides of the library's private members.

    # The library's tick counts replicas for the entries after its own commit index. That count
    # includes the leader's unsynced entries, which a power loss can undo, and no method can be
    # overridden to stop it. So the library's index is separate from ``commit_index``: it always
    # reads as the end of the log, which leaves nothing to count, and writes to it are discarded.
    _SyncObj__raftCommitIndex = property(attrgetter("wal.last"), lambda _self, _index: None)

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self.rng.uniform(self.timeouts.election_min_s, self.timeouts.election_max_s)

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        # The library asks this just before it starts an election, so pre-vote hooks in here.
        return self.may_campaign()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self.send_entries()

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        self.apply_committed()
        return False

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        self.compact()

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        super()._SyncObj__onBecomeLeader()
        # A single server is elected within one tick. Its new term must be on disk before it sends
        # entries to a learner, and no reply is needed to commit its no-op entry.
        self.wal.sync()
        self.update_commit_index()

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Do nothing: ``Proposals`` replaces the library's command queue."""

    def _SyncObj__onLeaderChanged(self) -> None:  # noqa: N802
        """Do nothing: ``Proposals`` completes pending proposals itself."""

    def _SyncObj__onMessageReceived(self, _node: object, _message: object) -> None:  # noqa: N802
        raise AssertionError("the library's own messages are not in use")

    def _SyncObj__loadDumpFile(self, *_: object, **__: object) -> None:  # noqa: N802
        raise AssertionError("the library's own snapshots are not in use")

    def _SyncObj__doApplyCommand(self, _command: object) -> None:  # noqa: N802
        raise AssertionError("the library's own commands are not in use")
