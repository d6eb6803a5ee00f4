"""Raft servers in single steps: the test chooses which server ticks and which frames arrive."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from pathlib import Path
from random import Random

import msgpack

from support.builders.raft_cluster import found_together
from support.sim.disk import SimDisk
from wgmap_cluster.log.interface import Proposal, StateMachine
from wgmap_cluster.log.raft import library
from wgmap_cluster.log.raft.disk import CorruptError
from wgmap_cluster.log.raft.membership import COMMAND_ENTRY
from wgmap_cluster.log.raft.messages import Message, decode, encode
from wgmap_cluster.log.raft.node import RaftNode
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.transport import Transport
from wgmap_cluster.log.voters import Member


class RecordingMachine:
    """A state machine that records each (index, command), and raises on the command b"raise"."""

    def __init__(self) -> None:
        self.rows: list[tuple[int, bytes]] = []

    def apply(self, index: int, command: bytes) -> object:
        if command.startswith(b"raise"):
            raise KeyError(command)
        self.rows.append((index, command))
        return len(self.rows)

    def snapshot(self) -> Iterable[bytes]:
        return [msgpack.packb(row) for row in self.rows]

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        rows = [tuple(msgpack.unpackb(chunk)) for chunk in chunks]

        def install() -> None:
            self.rows = rows

        return install

    @property
    def commands(self) -> list[bytes]:
        return [command for _, command in self.rows]


class RigTransport(Transport):
    """Frames wait in ``rig.frames`` until the test delivers them."""

    def __init__(self, rig: "Rig", name: str) -> None:
        self._rig = rig
        self._name = name
        self.members: tuple[Member, ...] = ()

    def send(self, name: str, frame: bytes) -> None:
        if self.connected(name):
            self._rig.frames[self._name, name].append(frame)

    def connected(self, name: str) -> bool:
        return frozenset((self._name, name)) in self._rig.links

    def drop(self, name: str, reason: str) -> None:
        assert reason
        self._rig.disconnect(self._name, name)

    def set_members(self, members: tuple[Member, ...]) -> None:
        self.members = members


def at_once(work: Callable[[], None]) -> Future[None]:
    """Run a background job synchronously."""
    ended: Future[None] = Future()
    try:
        work()
    except CorruptError as error:
        ended.set_exception(error)
    else:
        ended.set_result(None)
    return ended


class Rig:
    """A Raft test cluster with a manual clock, and a server for each letter of ``names``."""

    def __init__(self, names: str = "abc", settings: Settings | None = None) -> None:
        self.time = 100.0
        library.use_clock(lambda: self.time)
        self.settings = settings or Settings(snapshot_entries=10**9, retain_entries=5)
        self.names = names
        self.members = tuple(Member(n, f"10.0.0.{ord(n) - 96}:4343") for n in names)
        self.links = {frozenset((left, right)) for left in names for right in names if left < right}
        self.frames: dict[tuple[str, str], list[bytes]] = defaultdict(list)
        self.disks = {name: SimDisk() for name in names}
        self.machines: dict[str, RecordingMachine] = {}
        self.nodes: dict[str, RaftNode] = {}
        for name in names:
            found_together(Path("/"), self.members, self.disks[name])
            self.boot(name)

    def boot(self, name: str, members: tuple[Member, ...] | None = None) -> RaftNode:
        """Start a server from its disk, without its former memory."""
        machine: StateMachine
        self.machines[name] = machine = RecordingMachine()
        disk = self.disks.setdefault(name, SimDisk())
        disk.incarnation += 1
        self.nodes[name] = RaftNode(
            name,
            members or self.members,
            Path("/"),
            machine,
            RigTransport(self, name),
            disk=disk,
            settings=self.settings,
            rng=Random(len(self.nodes)),
            background=at_once,
        )
        return self.nodes[name]

    def crash(self, name: str) -> RaftNode:
        """Kill a server, losing what was not synced, and start it again."""
        for other in self.names:
            self.disconnect(name, other)
        self.disks[name].crash(Random(1))
        node = self.boot(name)
        for other in self.names:
            if other != name:
                self.connect(name, other)
        return node

    def connect(self, left: str, right: str) -> None:
        self.links.add(frozenset((left, right)))
        for name, other in ((left, right), (right, left)):
            self.nodes[name].on_connection_change(other)

    def disconnect(self, left: str, right: str) -> None:
        if frozenset((left, right)) not in self.links:
            return
        self.links.discard(frozenset((left, right)))
        self.frames[left, right].clear()
        self.frames[right, left].clear()
        for name, other in ((left, right), (right, left)):
            self.nodes[name].on_connection_change(other)

    def isolate(self, name: str) -> None:
        for other in self.names:
            if other != name:
                self.disconnect(name, other)

    def tick(self, name: str) -> None:
        while self.nodes[name].tick():
            pass

    def deliver(self, sender: str, receiver: str, count: int | None = None) -> int:
        """Let the first ``count`` frames of a link arrive (all of them: None) and be handled."""
        queue = self.frames[sender, receiver]
        taken, self.frames[sender, receiver] = queue[:count], queue[len(queue[:count]) :]
        for frame in taken:
            self.nodes[receiver].receive(sender, frame)
        self.tick(receiver)
        return len(taken)

    def inject(self, sender: str, receiver: str, message: Message) -> None:
        """Deliver a message that the test has built."""
        self.nodes[receiver].receive(sender, encode(message))
        self.tick(receiver)

    def sent(self, sender: str, receiver: str) -> list[Message]:
        """Return the undelivered messages on a link."""
        return [decode(frame) for frame in self.frames[sender, receiver]]

    def run(self, seconds: float = 0.2, names: str | None = None) -> None:
        """Let time pass for some servers, every frame between them arriving at once."""
        names = names or "".join(self.nodes)
        end = self.time + seconds
        while self.time < end:
            self.time += 0.01
            for name in names:
                self.tick(name)
            for _ in range(3):
                for sender in names:
                    for receiver in names:
                        if sender != receiver:
                            self.deliver(sender, receiver)

    def run_far(self, seconds: float, far: str, one_way_s: float) -> None:
        """Advance time with an extra one-way delay between one server and all others."""
        flying: list[tuple[float, str, str, bytes]] = []
        end = self.time + seconds
        while self.time < end:
            self.time += 0.01
            for (sender, receiver), queue in self.frames.items():
                due = self.time + (one_way_s if far in (sender, receiver) else 0.0)
                flying += ((due, sender, receiver, frame) for frame in queue)
                queue.clear()
            for _, sender, receiver, frame in (each for each in flying if each[0] <= self.time):
                self.nodes[receiver].receive(sender, frame)
            flying = [each for each in flying if each[0] > self.time]
            for name in self.nodes:
                self.tick(name)

    def elect(self, name: str, names: str | None = None) -> RaftNode:
        """Let ``name`` win an election among ``names``."""
        self.time += 1.0  # every leader is silent long enough
        node = self.nodes[name]
        node.elections._won_pre_vote = True
        node.expire_election_timer()
        self.tick(name)
        self.run(0.1, names)
        if not node.is_leader:
            raise AssertionError(f"{name} was not elected")
        return node

    def propose(self, name: str, command: bytes, deadline_s: float = 1.5) -> list[Proposal]:
        """Propose a command; the returned list gets the outcome. The server does not tick."""
        result: list[Proposal] = []
        self.nodes[name].proposals.add(
            COMMAND_ENTRY + command, self.time + deadline_s, result.append
        )
        return result

    def read(self, name: str, deadline_s: float = 1.0) -> list[int | None]:
        """Request a read barrier; the returned list gets the answer."""
        result: list[int | None] = []
        self.nodes[name].reads.add(self.time + deadline_s, result.append)
        return result
