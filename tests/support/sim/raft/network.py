"""The simulated network, with delays, one-way partitions and half-open connections.

A connection is in order, as TCP is. With ``unruly`` set, frames also come twice and late, over the
wrong connection even, which the real transport never does but Raft must tolerate.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from wgmap_cluster.log.voters import Member

SILENCE_S = 1.5
Pair = tuple[str, str]


@dataclass(slots=True)
class _Frame:
    due: float
    data: bytes


@dataclass(slots=True)
class _Connection:
    """One TCP connection; each end closes by itself."""

    open: dict[str, bool]
    read_at: dict[str, float]
    queues: dict[Pair, deque[_Frame]]

    @classmethod
    def between(cls, left: str, right: str, time: float) -> "_Connection":
        queues: dict[Pair, deque[_Frame]] = {(left, right): deque(), (right, left): deque()}
        return cls({left: True, right: True}, {left: time, right: time}, queues)


@dataclass
class Network:
    """All connections. ``changed(server, other)`` is notified of each one that opens or closes."""

    rng: Random
    names: list[str]
    changed: Callable[[str, str], None]
    deliver: Callable[[str, str, bytes], None]
    unruly: bool = False
    time: float = 0.0
    cuts: set[Pair] = field(default_factory=set)
    members: dict[str, frozenset[str]] = field(default_factory=dict)
    seed: int = 0
    one_way_s: float = 0.0  # added to the delay of every frame
    silence_s: dict[str, float] = field(default_factory=dict)  # by server, in place of SILENCE_S
    _rngs: dict[Pair, Random] = field(default_factory=dict)
    _connections: dict[frozenset[str], _Connection] = field(default_factory=dict)
    _strays: list[tuple[float, str, str, bytes]] = field(default_factory=list)

    # The servers' interface.
    def connected(self, server: str, other: str) -> bool:
        connection = self._connections.get(frozenset((server, other)))
        return connection is not None and connection.open[server]

    def send(self, server: str, other: str, data: bytes, after_s: float) -> None:
        """Send a frame ``after_s`` from now, when its sender's fsync has ended."""
        connection = self._connections.get(frozenset((server, other)))
        if connection is None or not connection.open[server]:
            return
        queue = connection.queues[server, other]
        rng = self._link_rng(server, other)
        due = self.time + after_s + self.one_way_s + rng.uniform(0, 0.01)
        queue.append(_Frame(max(due, queue[-1].due if queue else 0.0), data))
        if self.unruly and rng.random() < 0.02:
            self._strays.append((due + rng.uniform(0, 1.5), server, other, data))

    def _link_rng(self, server: str, other: str) -> Random:
        """Return a link's own generator: the library sends in set order, which varies."""
        if (server, other) not in self._rngs:
            self._rngs[server, other] = Random(f"{self.seed} {server} {other}")
        return self._rngs[server, other]

    def backlog(self, server: str, other: str) -> int:
        connection = self._connections.get(frozenset((server, other)))
        if connection is None:
            return 0
        return sum(len(frame.data) for frame in connection.queues[server, other])

    # The scheduler's interface.
    def step(self, time: float, up: set[str]) -> None:
        self.time = time
        for index, left in enumerate(self.names):
            for right in self.names[index + 1 :]:
                self._step_pair(left, right, up)

    def _step_pair(self, left: str, right: str, up: set[str]) -> None:
        pair = frozenset((left, right))
        connection = self._connections.get(pair)
        if connection is not None:
            self._close_silent(connection, left, right)
            if not any(connection.open.values()):
                del self._connections[pair]
                connection = None
        whole = not {(left, right), (right, left)} & self.cuts and {left, right} <= up
        wanted = right in self.members.get(left, ()) and left in self.members.get(right, ())
        half_open = connection is not None and not all(connection.open.values())
        if (connection is None or half_open) and whole and wanted and self.rng.random() < 0.15:
            self._connect(left, right)

    def _close_silent(self, connection: _Connection, left: str, right: str) -> None:
        for server, other in ((left, right), (right, left)):
            timeout_s = self.silence_s.get(server, SILENCE_S)
            if connection.open[server] and self.time - connection.read_at[server] > timeout_s:
                self.close(server, other)

    def _connect(self, left: str, right: str) -> None:
        for server, other in ((left, right), (right, left)):
            if self.connected(server, other):  # the new one replaces what is half open
                self.close(server, other)
        self._connections[frozenset((left, right))] = _Connection.between(left, right, self.time)
        self.changed(left, right)
        self.changed(right, left)

    def close(self, server: str, other: str) -> None:
        """Close one end of a connection; the other end notices at once, or by a timeout."""
        connection = self._connections.get(frozenset((server, other)))
        if connection is None or not connection.open[server]:
            return
        connection.open[server] = False
        for queue in connection.queues.values():
            queue.clear()
        self.changed(server, other)
        if connection.open[other] and (server, other) not in self.cuts and self.rng.random() < 0.5:
            connection.open[other] = False
            self.changed(other, server)

    def crash(self, server: str) -> None:
        for other in self.names:
            if other != server:
                self.close(server, other)

    def set_members(self, server: str, members: tuple[Member, ...]) -> None:
        self.members[server] = frozenset(member.name for member in members)
        for other in self.names:
            if other != server and other not in self.members[server]:
                self.close(server, other)

    def deliver_to(self, server: str) -> None:
        """Deliver the frames that are due at a server."""
        for other in self.names:
            connection = self._connections.get(frozenset((server, other)))
            if other == server or connection is None or not connection.open[server]:
                continue
            if (other, server) in self.cuts:
                continue
            self._deliver_queue(connection, other, server)
        due = sorted(s for s in self._strays if s[2] == server and s[0] <= self.time)
        for stray in due:
            self._strays.remove(stray)
            self.deliver(server, stray[1], stray[3])

    def _deliver_queue(self, connection: _Connection, other: str, server: str) -> None:
        queue = connection.queues[other, server]
        while queue and queue[0].due <= self.time and connection.open[server]:
            connection.read_at[server] = self.time
            self.deliver(server, other, queue.popleft().data)
