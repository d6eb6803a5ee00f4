"""The scheduler of the Raft simulation: servers, clients and faults, in virtual time."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import msgpack

from support.builders.raft_cluster import found_together
from support.sim.disk import PowerLossError, SimDisk
from support.sim.raft.checks import Checks, ViolationError
from support.sim.raft.network import Network
from wgmap_cluster.log.interface import LogError, Outcome, Proposal
from wgmap_cluster.log.raft import library, messages
from wgmap_cluster.log.raft.directory import WAL_NAME
from wgmap_cluster.log.raft.membership import COMMAND_ENTRY, MembershipChange
from wgmap_cluster.log.raft.messages import decode
from wgmap_cluster.log.raft.node import RaftNode
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.transport import Transport
from wgmap_cluster.log.raft.wal import LogImage
from wgmap_cluster.log.voters import Member, VoterChangeError

SETTINGS = Settings(
    snapshot_entries=30,
    retain_entries=5,
    batch_bytes=300,
    window_bytes=900,
    chunk_bytes=200,
    apply_batch=7,
    install_timeout_s=3.0,
)
DEADLINE_S = 1.5
WAL = Path("/") / WAL_NAME


class Machine:
    """A Raft state machine that records each applied command with its log index."""

    def __init__(self, name: str, checks: Checks) -> None:
        self._name = name
        self._checks = checks
        self.rows: list[tuple[int, bytes]] = []

    def apply(self, index: int, command: bytes) -> object:
        self._checks.on_apply(self._name, index, command)
        self.rows.append((index, command))
        return ("at", index, command)

    def snapshot(self) -> Iterable[bytes]:
        rows = list(self.rows)
        return (msgpack.packb(rows[start : start + 7]) for start in range(0, len(rows), 7))

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        rows = [tuple(row) for chunk in chunks for row in msgpack.unpackb(chunk)]

        def install() -> None:
            self.rows = rows
            self._checks.on_restore(self._name, rows)

        return install


class _Job(Future[None]):
    """A simulated background job that writes or loads a snapshot after a delay."""

    def __init__(self, world: "World", work: Callable[[], None]) -> None:
        super().__init__()
        self._world = world
        self._work = work
        self._due = world.time + world.rng.uniform(0, 0.3)

    def done(self) -> bool:
        if not super().done() and self._world.time >= self._due:
            self._work()
            self.set_result(None)
        return super().done()


@dataclass
class Server:
    """A simulated server. Its disk survives crashes; ``node`` is None while it is down."""

    name: str
    disk: SimDisk
    node: RaftNode | None = None
    back_at: float = 0.0
    paused_until: float = 0.0
    busy_since: float = 0.0  # up and not paused since
    max_extension_s: float = 0.0  # of its deadlines so far
    deadlines: dict[bytes, float] = field(default_factory=dict)

    def durable(self) -> LogImage | None:
        """Return the synced part of the server's log, or None if there is none."""
        inode = self.disk.files.get(WAL)
        if inode is None or not inode.synced:
            return None
        return LogImage(WAL, bytes(inode.data[: inode.synced]))


class _Transport(Transport):
    def __init__(self, world: "World", name: str) -> None:
        self._world = world
        self._network = world.network
        self._name = name

    def send(self, name: str, frame: bytes) -> None:
        self._world.require_durable(self._name, decode(frame))
        self._network.send(self._name, name, frame, self._world.blocked_s)

    def connected(self, name: str) -> bool:
        return self._network.connected(self._name, name)

    def backlog(self, name: str) -> int:
        return self._network.backlog(self._name, name)

    def round_trip_s(self, name: str) -> float:
        return 2 * self._network.one_way_s if self.connected(name) else 0.0

    def drop(self, name: str, reason: str) -> None:
        raise ViolationError(f"{self._name} does not understand {name}: {reason}")

    def set_members(self, members: tuple[Member, ...]) -> None:
        self._network.set_members(self._name, members)


class World:
    """A cluster of ``count`` servers; everything follows from ``seed``."""

    def __init__(self, seed: int, count: int = 3) -> None:
        self.rng = Random(seed)
        self.time = 1000.0
        self.blocked_s = 0.0  # The running server is this far ahead, because of its fsyncs.
        library.use_clock(lambda: self.time + self.blocked_s)
        self.checks = Checks()
        names = [f"ms{number + 1}" for number in range(count)]
        self.members = tuple(Member(name, f"[fd00::{name[2:]}]:4343") for name in names)
        self.servers = {name: Server(name, SimDisk(self._block)) for name in names}
        self.network = Network(self.rng, names, self._changed, self._deliver, unruly=seed % 2 == 1)
        self.network.seed = seed
        self.sequence = 0
        self._proven: dict[str, int] = {}  # per server: the term whose durable vote was checked
        for server in self.servers.values():
            self._start(server)

    def _background(self, work: Callable[[], None]) -> Future[None]:
        return _Job(self, work)

    def _block(self, duration_s: float) -> None:
        self.blocked_s += duration_s

    def _pause_for_fsyncs(self, server: Server) -> None:
        """Pause a server that has just run until the others have caught up with its time."""
        if self.blocked_s:
            server.busy_since = self.time + self.blocked_s
            server.paused_until = server.busy_since
            self.blocked_s = 0.0

    def _start(self, server: Server) -> None:
        server.busy_since = self.time
        server.deadlines.clear()
        try:
            found_together(Path("/"), self.members, server.disk)
            server.node = RaftNode(
                server.name,
                self.members,
                Path("/"),
                Machine(server.name, self.checks),
                _Transport(self, server.name),
                disk=server.disk,
                settings=SETTINGS,
                rng=Random(self.rng.random()),
                background=self._background,
            )
        except PowerLossError:
            self._crash(server)

    def up(self) -> list[Server]:
        return [server for server in self.servers.values() if server.node is not None]

    def active(self) -> list[Server]:
        return [server for server in self.up() if server.paused_until <= self.time]

    # What is on disk.
    def require_durable(self, name: str, message: messages.Message) -> None:
        """Check that no message but AppendEntries is sent before the sync.

        For AppendEntries, the leader's own vote or a later term must be on disk, so that it cannot
        lead the same term again after a crash.
        """
        server = self.servers[name]
        if server.node is None:
            return
        if not isinstance(message, messages.AppendEntries):
            text = f"{name} sends {type(message).__name__} before it has synced"
            self.checks.require(not server.node.wal._buffer, text)
        elif self._proven.get(name) != message.term:
            image = server.durable()
            led = None if image is None else (image.term, image.vote)
            text = f"{name} leads term {message.term}, on its disk is {led}"
            right = led is not None and (led[0] > message.term or led == (message.term, name))
            self.checks.require(right, text)
            self._proven[name] = message.term

    def _require_on_quorum(self, node: RaftNode, voters: set[str]) -> None:
        """Check that a leader's committed entry is on the disks of a quorum.

        ``voters`` were those before the step; in it the set may have changed, after the count.
        """
        index = node.commit_index
        term = node.wal.term_at(node.commit_index)
        held = {name for name in self.servers if self._holds(name, index, term)}
        sets = [names | {node.name} for names in (voters, node.voters())]
        text = f"{node.name} commits {index} of term {term}, which only {sorted(held)} have on disk"
        self.checks.require(any(len(held & names) * 2 > len(names) for names in sets), text)

    def _holds(self, name: str, index: int, term: int | None) -> bool:
        image = self.servers[name].durable()
        if image is None or not image.entries or index > image.last:
            return False
        return index < image.first or image.entries[index - image.first][2] == term

    # From the network.
    def _changed(self, server: str, other: str) -> None:
        node = self.servers[server].node
        if node is not None:
            node.on_connection_change(other)

    def _deliver(self, server: str, sender: str, data: bytes) -> None:
        self.checks.on_frame(sender, server, data)
        node = self.servers[server].node
        if node is not None:
            node.receive(sender, data)

    # Faults.
    def _crash(self, server: Server) -> None:
        self.checks.count("crashes")
        server.node = None
        self._proven.pop(server.name, None)
        server.back_at = self.time + self.rng.choice((0.0, self.rng.uniform(0.05, 1.5)))
        server.disk.crash(self.rng)
        self.network.crash(server.name)

    def _inject_fault(self) -> None:
        rng = self.rng
        dice = self.rng.random()
        victim = self._victim()
        if dice < 0.004 and victim.node is not None:
            self._crash(victim)
        elif dice < 0.008:
            victim.disk.power_lost_in = rng.randint(0, 6)
        elif dice < 0.011:
            self._pause(victim)
        elif dice < 0.017:
            self._cut(victim)
        elif dice < 0.026:
            self.network.cuts.clear()
        elif dice < 0.0268:
            for server in self.up():
                self._crash(server)

    def _pause(self, victim: Server) -> None:
        victim.paused_until = victim.busy_since = self.time + self.rng.uniform(0.2, 3.0)

    def _victim(self) -> Server:
        leading = [s for s in self.up() if s.node is not None and s.node.is_leader]
        if leading and self.rng.random() < 0.5:
            return self.rng.choice(leading)
        return self.rng.choice(list(self.servers.values()))

    def _cut(self, victim: Server) -> None:
        """Partition a server from some or all others, in one direction or both."""
        directions = self.rng.choice((1, 2, 3))
        for other in self.servers:
            if other != victim.name and self.rng.random() < 0.7:
                if directions & 1:
                    self.network.cuts.add((victim.name, other))
                if directions & 2:
                    self.network.cuts.add((other, victim.name))

    # Operators.
    def _operator(self) -> None:
        """Occasionally transfer leadership, or remove or add a server."""
        dice = self.rng.random()
        active = self.active()
        leading = [s.node for s in active if s.node is not None and s.node.is_leader]
        if dice < 0.003 and leading:
            with contextlib.suppress(VoterChangeError):
                leading[0].transfer.begin(None)
                self.checks.count("transfers")
        elif dice < 0.008 and leading and len(self.servers) > 2:
            self._change(leading[0], self.rng.choice(self.members))

    def _change(self, leader: RaftNode, member: Member) -> None:
        """Toggle a server's membership: remove it from the cluster, or add it if it is absent."""
        members = leader.membership.members
        if member in members and len(members) <= len(self.servers) - 1:
            return  # At most one server is removed at a time.
        change = MembershipChange(add=member not in members, member=member)

        def done(proposal: Proposal) -> None:
            if proposal.outcome is Outcome.APPLIED:
                self.checks.count("changes")

        leader.proposals.add(change.pack(), self.time + DEADLINE_S, done)

    def _all_members(self) -> bool:
        """Add a missing member. Return whether all servers know the full configuration."""
        for node in self.nodes():
            missing = [m for m in self.members if m not in node.membership.members]
            if node.is_leader and node.commit_index >= node.membership.index:
                if not missing:
                    return all(len(n.membership.members) == len(self.servers) for n in self.nodes())
                if self.rng.random() < 0.1:
                    self._change(node, missing[0])
        return False

    # Clients.
    def _client(self) -> None:
        active = self.active()
        if not active:
            return
        if self.rng.random() < 0.3:
            for _ in range(self.rng.choice((1, 1, 2, 5))):
                self.propose(self.rng.choice(active))
        if self.rng.random() < 0.15:
            self.read(self.rng.choice(active))

    def propose(self, server: Server) -> list[Proposal]:
        """Propose a unique command. Its outcome is appended to the returned list."""
        node = server.node
        result = list[Proposal]()
        if node is None:
            return result
        self.sequence += 1
        command = b"%d:%s" % (self.sequence, server.name.encode() * 5)
        server.deadlines[command] = self.time + DEADLINE_S

        def done(proposal: Proposal) -> None:
            server.deadlines.pop(command, None)
            if server.node is node:
                self.checks.on_outcome(command, proposal)
                result.append(proposal)

        node.proposals.add(COMMAND_ENTRY + command, self.time + DEADLINE_S, done)
        return result

    def read(self, server: Server) -> None:
        node = server.node
        floor = self.checks.last_acknowledged
        if node is not None:
            node.reads.add(self.time + 1.0, lambda at: self.checks.on_read(node, at, floor))

    # Time.
    def step(self, *, calm: bool = False) -> None:
        self.time += self.rng.uniform(0.002, 0.015)
        for server in self.servers.values():
            if server.node is None and server.back_at <= self.time:
                self._start(server)
                self._pause_for_fsyncs(server)
        self.network.step(self.time, {server.name for server in self.up()})
        if not calm:
            self._inject_fault()
            self._operator()
            self._client()
        order = self.active()
        self.rng.shuffle(order)
        for server in order:
            self._run(server)
            self._pause_for_fsyncs(server)

    def _run(self, server: Server) -> None:
        if server.node is None:
            return
        self.network.deliver_to(server.name)
        node = server.node
        before, voters = (node.term, node.commit_index, node.last_applied), node.voters()
        try:
            for _ in range(3):
                if not node.tick() or self.blocked_s:
                    break
        except PowerLossError:
            self._crash(server)
            return
        self.checks.on_step(node, before)
        if node.is_leader and node.commit_index > before[1]:
            self._require_on_quorum(node, voters)
        self.network.silence_s[server.name] = node.timeouts.connection_s
        server.max_extension_s = max(server.max_extension_s, node.timeouts.extension_s)
        self._check_deadlines(server)

    def _check_deadlines(self, server: Server) -> None:
        for command, deadline in server.deadlines.items():
            late = self.time - max(deadline + server.max_extension_s, server.busy_since) > 0.2
            self.checks.require(not late, f"{server.name}: {command!r} has no outcome")

    def run(self, steps: int = 1200) -> None:
        """Run, then heal everything and require that the cluster works; raises ViolationError."""
        for _ in range(steps):
            self.step()
        self.heal()
        self.require_recovery()

    def heal(self) -> None:
        self.network.cuts.clear()
        for server in self.servers.values():
            # A server in an fsync is ahead of the world's time, and its clock must not go back.
            if not server.disk.sync_s:
                server.paused_until = 0.0
            server.disk.power_lost_in = None
            server.disk.sync_s = 0.0

    def until(self, condition: Callable[[], bool], seconds: float, what: str) -> None:
        """Step without faults until a condition holds."""
        end = self.time + seconds
        while not condition():
            self.checks.require(self.time < end, f"not within {seconds} s: {what}")
            self.step(calm=True)

    def nodes(self) -> list[RaftNode]:
        return [server.node for server in self.up() if server.node is not None]

    def require_recovery(self) -> None:
        """Check that all servers converge on a state with every acknowledged command."""
        everyone = len(self.servers)
        over = self.time + DEADLINE_S + 1.0  # The operator's last request must complete.
        self.until(lambda: self.time >= over, 5, "a calm while")
        self.until(lambda: len(self.nodes()) == everyone, 5, "all servers up")
        self.until(lambda: self._all_members() and self._one_leader(), 50, "a leader of all")
        for server in self.servers.values():
            self._require_progress(server)
        self.until(lambda: len({n.last_applied for n in self.nodes()}) == 1, 20, "equal states")
        self.checks.logs_match(self.nodes())
        for server in self.servers.values():
            self._require_state(server)

    def _one_leader(self) -> bool:
        leaders = {node.leader for node in self.nodes()}
        return len(leaders) == 1 and None not in leaders

    def _require_progress(self, server: Server) -> None:
        def proposed() -> bool:
            if not attempts or (attempts[-1] and attempts[-1][0].outcome is not Outcome.APPLIED):
                attempts.append(self.propose(server))
            return bool(attempts[-1])

        attempts: list[list[Proposal]] = []
        applied = Outcome.APPLIED
        self.until(
            lambda: proposed() and attempts[-1][0].outcome is applied,
            20,
            f"a proposal on {server.name}",
        )

    def _require_state(self, server: Server) -> None:
        machine = server.node._machine if server.node is not None else None
        rows = dict(machine.rows) if isinstance(machine, Machine) else {}
        for index, command in self.checks.acknowledged.items():
            self.checks.require(rows.get(index) == command, f"{server.name} lost {command!r}")


def simulate(seed: int, count: int = 3, steps: int = 1200) -> Checks:
    """Run one seed; raises ViolationError, whose text begins with the seed."""
    world = World(seed, count)
    try:
        world.run(steps)
    except (ViolationError, LogError, AssertionError) as error:
        text = f"seed {seed}, {count} servers, at {world.time - 1000:.3f} s: {error}"
        raise ViolationError(text) from error
    return world.checks
