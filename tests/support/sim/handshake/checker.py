"""Explore every interleaving of two hosts, breadth first, and check safety and progress.

There is no time: a deadline may pass at any step, and a dump may be of any age. The network is the
set of all messages ever sent, and any of them may arrive at any step, any number of times or never.
That covers loss, duplication and reordering without a limit. ``Faults`` limits all other faults.

Safety, in every state: a host that has its peer in the up set sends in a session that the peer can
read. There are two exceptions. The peer may have rebooted. And during a renewal a stray initiation
can push a session out of WireGuard's three places, also where WireGuard is configured by hand.

Progress, from every state: once faults end, both hosts are up after a few deadlines, without
WireGuard's own retry and without a reset alone.

Assumptions: no datagram outlives its sender's reboot, and an agent that restarts at GONE, when the
peer is not on its interface, counts as rebooted. Not modelled: the expiry of sessions, paths, and
packets that are queued in an interface when its peer is removed.
"""

import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeAlias

from support.sim.handshake.model import (
    Data,
    Host,
    HostState,
    Initiation,
    Message,
    Phase,
    Response,
    Rule,
)
from wgmap_agent.core.data.agreement import Step, Sync

UNSAFE = "a host is up with a session that its peer cannot read"
STUCK = "the hosts do not come up although faults have ended"
MAX_DEADLINES = 5
MAX_ROUNDS = 40  # of messages between two deadlines
HOSTS = 0, 1


class Faults(NamedTuple):
    """How often each fault may still happen in a run."""

    doubts: int = 0  # deadlines and suspicions of an agent
    retries: int = 0  # initiations that WireGuard sends by itself
    restarts: int = 0
    clock_steps: int = 0  # restarts with a clock that was set back
    reboots: int = 0
    keys: int = 0  # rotations, at most one for each host

    def allows(self, fault: str | None) -> bool:
        return fault is None or getattr(self, fault) > 0

    def after(self, fault: str | None) -> "Faults":
        return self if fault is None else self._replace(**{fault: getattr(self, fault) - 1})


class State(NamedTuple):
    hosts: tuple[HostState, HostState]
    network: frozenset[tuple[int, Message]]  # with the index of the recipient
    faults: Faults


class Move(NamedTuple):
    """One step of one host in the model checker's state graph."""

    label: str | Message
    action: Callable[[Host], None]
    fault: str | None = None  # the field of ``Faults`` that it uses up


class Outcome(NamedTuple):
    """A host after a move, and the messages that it has sent."""

    host: Host
    frozen: HostState
    sent: frozenset[tuple[int, Message]]


class Result(NamedTuple):
    states: int
    deadlines: int  # the most that any state needs until both hosts are up
    violation: str | None = None
    trace: str = ""  # a shortest way to the violation


Pair: TypeAlias = tuple[Host, Host]


class Checker:
    """Model-checks the tunnel reset protocol, optionally without one of its rules."""

    def __init__(self, faults: Faults, omitted: Rule | None = None) -> None:
        self._faults = faults
        self._omitted = omitted
        self._parents: dict[State, State | None] = {}
        self._outcomes = defaultdict[tuple[int, HostState], dict[str | Message, Outcome]](dict)
        self._healing: dict[tuple[tuple[HostState, HostState], int], list[int | None]] = {}

    def run(self, *, checks_progress: bool = True) -> Result:
        """Visit all states, or stop at the first violation."""
        initial = Host(0, self._omitted).freeze()
        start = State((initial, initial), frozenset(), self._faults)
        self._parents = {start: None}
        queue = deque([start])
        checked = set()
        most_deadlines = 0
        while queue:
            state = queue.popleft()
            if state.hosts not in checked:  # Neither property depends on the network.
                checked.add(state.hosts)
                if not _is_safe(self._thaw_both(state)):
                    return Result(len(self._parents), most_deadlines, UNSAFE, self._trace(state))
                deadlines = self._deadlines_until_up(state) if checks_progress else 0
                if deadlines is None:
                    return Result(len(self._parents), most_deadlines, STUCK, self._trace(state))
                most_deadlines = max(most_deadlines, deadlines)
            for _, _, successor in self._successors(state):
                if successor not in self._parents:
                    self._parents[successor] = state
                    queue.append(successor)
        return Result(len(self._parents), most_deadlines)

    def _thaw(self, state: State, index: int) -> Host:
        return Host(index, self._omitted, [], *state.hosts[index])

    def _thaw_both(self, state: State) -> Pair:
        return self._thaw(state, 0), self._thaw(state, 1)

    def _successors(self, state: State) -> Iterator[tuple[int, Move, State]]:
        """Yield each possible move, with the index of its host and the state that follows."""
        hosts = self._thaw_both(state)
        for host, peer in itertools.permutations(hosts):
            index = host.index
            moves = [
                Move(message, partial(Host.receive, message=message))
                for recipient, message in state.network
                if recipient == index
            ]
            moves += _own_moves(host, peer)
            moves += (move for move in _faults(host, peer) if state.faults.allows(move.fault))
            # The result of a move depends only on its host, and many states share a host.
            outcomes = self._outcomes[index, state.hosts[index]]
            for move in moves:
                if move.label not in outcomes:
                    changed = self._thaw(state, index)
                    move.action(changed)
                    sent = frozenset((peer.index, message) for message in changed.outbox)
                    outcomes[move.label] = Outcome(changed, changed.freeze(), sent)
                outcome = outcomes[move.label]
                is_repeat = outcome.frozen == state.hosts[index] and outcome.sent <= state.network
                if move.fault or not is_repeat:
                    yield index, move, self._after(state, hosts, move, outcome)

    def _after(self, state: State, before: Pair, move: Move, outcome: Outcome) -> State:
        """Return the state that follows a move."""
        host = outcome.host
        peer = before[1 - host.index]
        network = state.network | outcome.sent
        faults = state.faults.after(move.fault)
        excused = peer.excused
        has_retried = state.faults.retries < self._faults.retries
        if move.fault == "reboots":
            network = frozenset(entry for entry in network if entry[0] == host.index)
            excused = frozenset(filter(None, (peer.current, peer.next)))
        elif has_retried and isinstance(move.label, Initiation | Response):
            pushed_out = before[host.index].sessions - host.sessions
            excused = (excused | pushed_out) & peer.sessions
        frozen_peer = state.hosts[peer.index]
        if excused != peer.excused:
            frozen_peer = replace(peer, excused=excused).freeze()
        may_forget = bool(faults.restarts or faults.clock_steps or faults.reboots)
        may_forget |= self._omitted is Rule.WAIT_FOR_PEER
        relevant = frozenset(
            (recipient, message)
            for recipient, message in network
            if _is_relevant(message, host if recipient == host.index else peer, may_forget)
        )
        if host.index == 0:
            return State((outcome.frozen, frozen_peer), relevant, faults)
        return State((frozen_peer, outcome.frozen), relevant, faults)

    def _deadlines_until_up(self, state: State) -> int | None:
        """Return the most timeouts that recovery takes from a state; None if it may never end."""
        counts = []
        for lower_key in HOSTS:
            hosts = self._thaw_both(state)
            if not _run_until_quiet(hosts, lower_key):
                return None
            # Many states settle into the same quiet state.
            quiet = state._replace(hosts=(hosts[0].freeze(), hosts[1].freeze()))
            if (quiet.hosts, lower_key) not in self._healing:
                self._healing[quiet.hosts, lower_key] = [
                    _heal(self._thaw_both(quiet), lower_key, first_due)
                    for first_due in ({0}, {1}, {0, 1})
                ]
            counts += self._healing[quiet.hosts, lower_key]
        return None if None in counts else max(count or 0 for count in counts)

    def _trace(self, state: State) -> str:
        lines = []
        while (parent := self._parents[state]) is not None:
            index, move, _ = next(step for step in self._successors(parent) if step[2] == state)
            host = self._thaw(state, index)
            line = f"{'AB'[index]}: {move.label} -> {host.phase.name}, {host.step.name}"
            is_reset = host.resets != self._thaw(parent, index).resets
            lines.append(f"{line}, RESET" if is_reset else line)
            state = parent
        return "\n".join(reversed(lines))


def _own_moves(host: Host, peer: Host) -> Iterator[Move]:
    """Yield the steps that a host can take without a message and without a fault."""
    if host.phase is Phase.IDLE:
        yield Move("a packet or a notification", Host.on_packet)
    # Either host may start, so the result does not depend on which key is lower.
    if host.awaits_handshake and not (host.is_rate_limited or host.sent_initiation or host.current):
        yield Move("a keepalive starts a handshake", Host.initiate)
    if host.unread_dump is not None:
        yield Move("the dump is read", Host.read_dump)
    elif host.current != host.seen_session:
        yield Move("a dump is made", Host.request_dump)
    if host.mapped_key != peer.registered_key:
        key = peer.registered_key
        yield Move(f"it hears of the peer's key {key}", partial(Host.on_peer_key, key=key))
    if host.device_key != host.registered_key:
        yield Move("its device gets the new key", Host.switch_key)
    awaits_consent = host.phase is Phase.PENDING and host.step is not Step.OPEN
    if awaits_consent and host.omitted is Rule.WAIT_FOR_PEER:
        yield Move("it gives up waiting", Host.reset_alone)


def _faults(host: Host, peer: Host) -> Iterator[Move]:
    """Yield the faults that can hit a host."""
    if host.phase is Phase.UP or host.awaits_handshake:
        yield Move("a doubt or a deadline", Host.on_doubt, "doubts")
    # WireGuard renews a session after 120 s, and by then the first packet has confirmed it.
    if host.current == peer.current if host.current else host.is_rate_limited:
        yield Move("WireGuard repeats or renews by itself", Host.initiate, "retries")
    if host.step is not Step.GONE:
        yield Move("the agent restarts", Host.restart, "restarts")
        yield Move("it restarts in the past", Host.restart_with_clock_set_back, "clock_steps")
    yield Move("the host reboots", Host.reboot, "reboots")
    if not host.registered_key:
        yield Move("it registers a new key", Host.register_key, "keys")


def _is_relevant(message: Message, recipient: Host, may_forget: bool) -> bool:
    """Return whether a message can still change its recipient. Dropping others merges states.

    ``may_forget`` says that the recipient can still lose the numbers of its agreement.
    """
    if isinstance(message, Sync):
        return may_forget or message.number >= recipient.theirs or message.echo > recipient.ours
    if isinstance(message, Initiation):  # Keys never go back.
        is_current = message.sender_key >= recipient.peer_key
        return is_current and message.recipient_key >= recipient.device_key
    if isinstance(message, Response):
        return message.session.initiation == recipient.sent_initiation
    return message.session == recipient.next


def _is_safe(hosts: Pair) -> bool:
    return all(
        host.phase is not Phase.UP or host.can_send_to(peer) or host.current in host.excused
        for host, peer in itertools.permutations(hosts)
    )


def _heal(hosts: Pair, lower_key: int, first_due: set[int]) -> int | None:
    """Run without faults, and return the number of deadlines until both hosts are up.

    Messages in transit are lost. ``lower_key`` is the index of the host that starts handshakes,
    and ``first_due`` has the hosts whose deadline passes first. Returns None if they stay down.
    """
    for deadlines in range(MAX_DEADLINES + 1):
        if not _run_until_quiet(hosts, lower_key):
            return None
        pairs = itertools.permutations(hosts)
        if all(host.phase is Phase.UP and host.can_send_to(peer) for host, peer in pairs):
            return deadlines
        waiting = [host for host in hosts if host.phase is Phase.PENDING]
        due = [host for host in waiting if host.index in first_due and deadlines == 0]
        for host in due or waiting:
            host.on_doubt()
    return None


def _run_until_quiet(hosts: Pair, lower_key: int) -> bool:
    """Take all steps that need no deadline; return False if the hosts never stop sending."""
    for _ in range(MAX_ROUNDS):
        before = [host.freeze() for host in hosts]
        for host, peer in itertools.permutations(hosts):
            _catch_up(host, peer, has_lower_key=host.index == lower_key)
        in_transit = [(hosts[1 - host.index], sent) for host in hosts for sent in host.outbox]
        if not in_transit and before == [host.freeze() for host in hosts]:
            return True
        for host in hosts:
            host.outbox.clear()
        for recipient, message in in_transit:
            recipient.receive(message)
    return False


def _catch_up(host: Host, peer: Host, *, has_lower_key: bool) -> None:
    """Take all steps that need no timeout, for a host whose application keeps sending."""
    if host.device_key != host.registered_key:
        host.switch_key()
    if host.mapped_key != peer.registered_key:
        host.on_peer_key(peer.registered_key)
    if host.phase is Phase.IDLE:
        host.on_packet()
    if host.phase is Phase.UP and host.current and host.current == peer.next:
        peer.receive(Data(host.current))
    host.request_dump()
    host.read_dump()
    may_start = has_lower_key and host.awaits_handshake and peer.step is Step.OPEN
    if may_start and not (host.is_rate_limited or host.current):
        host.initiate()
