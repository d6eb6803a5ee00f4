"""One host in the model: the decisions of its agent, and the sessions of its WireGuard interface.

Messages are handled by the product's ``Agreement``. The rest of the agent is reduced to the rules
that connect it with the interface and the up set. Keys are 0 at first, and 1 after a rotation.
"""

from dataclasses import dataclass, field, fields
from enum import Enum, auto
from operator import attrgetter
from typing import Any, NamedTuple, TypeAlias

from wgmap_agent.core.data.agreement import Agreement, Step, Sync

# The clock advances only when a reset begins. Its ticks are far apart, and a clock that was set
# back shows other values than before, because no two real resets begin in the same microsecond.
CLOCK_START = 1000
CLOCK_SET_BACK = 105
CLOCK_TICK = 10


class Rule(Enum):
    """A rule of the tunnel reset protocol. A test omits it to show that it is needed."""

    ECHO = auto()  # A sync is consent only if it echoes our newest number.
    GONE = auto()  # The peer stays off the interface until it has removed us too.
    TRUST_UP_SET = auto()  # A restarted agent believes the up set, and not the interface's session.
    AGREE_WHEN_IDLE = auto()  # Even an idle tunnel takes a peer's new key only by an agreed reset.
    ANSWER_STALE = auto()  # A sync with an old number is answered.
    OVERTAKE_ECHO = auto()  # An echo above our own number begins a reset with a greater number.
    WAIT_FOR_PEER = auto()  # No reset happens alone. The product gives this up after 5 s.


class Phase(Enum):
    """The state of the tunnel. The peer's prefixes are in the up set exactly in UP."""

    IDLE = auto()
    PENDING = auto()
    UP = auto()

    __hash__ = object.__hash__  # This is much faster than the hash of an enumeration.


class Session(NamedTuple):
    initiator: int  # the index of a host
    initiation: int
    responder_resets: int  # This tells two responses to the same initiation apart.


class Initiation(NamedTuple):
    number: int
    sender_key: int
    recipient_key: int
    kind: str = "initiation"  # Tuples of different types must not compare equal.


class Response(NamedTuple):
    session: Session
    kind: str = "response"


class Data(NamedTuple):
    session: Session
    kind: str = "data"


class Dump(NamedTuple):
    """An interface dump. It shows the time of the last handshake, which identifies a session."""

    session: Session | None


Message: TypeAlias = Sync | Initiation | Response | Data
HostState: TypeAlias = tuple[Any, ...]  # the values of a ``Host``, which can be hashed


@dataclass(slots=True)
class Host:
    """An agent and its interface. Its methods are the steps of the model."""

    index: int
    omitted: Rule | None
    outbox: list[Message] = field(default_factory=list)

    # The agent.
    phase: Phase = Phase.IDLE
    ours: int = 0
    theirs: int = 0
    step: Step = Step.OPEN
    clock: int = CLOCK_START
    seen_session: Session | None = None  # in the last dump that it has read
    unread_dump: Dump | None = None
    registered_key: int = 0  # its own
    mapped_key: int = 0  # the peer's, according to a map server

    # The interface.
    device_key: int = 0
    peer_key: int = 0
    resets: int = 0
    initiations: int = 0
    sent_initiation: int = 0  # until its response arrives
    accepted_initiation: int = 0  # older ones are replays
    is_rate_limited: bool = False  # It has sent an initiation or a response in the last 5 s.
    previous: Session | None = None
    current: Session | None = None
    next: Session | None = None
    receive_only: frozenset[Session] = frozenset()  # since the private key was changed

    # Sessions that the peer has lost through no fault of its agent. Safety is not claimed for them.
    excused: frozenset[Session] = frozenset()

    def freeze(self) -> HostState:
        """Return the values from which ``Host(index, omitted, [], *values)`` makes a copy."""
        return _get_values(self)

    @property
    def sessions(self) -> set[Session]:
        """The sessions in which the interface accepts packets."""
        return {session for session in (self.previous, self.current, self.next) if session}

    @property
    def awaits_handshake(self) -> bool:
        return self.phase is Phase.PENDING and self.step is Step.OPEN

    def can_send_to(self, peer: "Host") -> bool:
        """Return whether the interface sends in a session that the peer's interface can read."""
        return self.current in peer.sessions and self.current not in self.receive_only

    def receive(self, message: Message) -> None:
        match message:
            case Sync():
                self._on_sync(message)
            case Initiation():
                self._on_initiation(message)
            case Response(session):
                self._on_response(session)
            case Data(session):
                self._on_data(session)

    # The agent

    def on_packet(self) -> None:
        """Handle a packet for an idle tunnel, or a notification about it."""
        if self.step is Step.OFF:
            self._begin()
        self.phase = Phase.PENDING
        self.unread_dump = None

    def on_doubt(self) -> None:
        """Handle a deadline, silence in a tunnel that is up, or a new contact of the peer."""
        if self.step is Step.OPEN:
            self._begin()
        else:
            self.outbox.append(self._agreement().message())

    def request_dump(self) -> None:
        self.unread_dump = Dump(self.current)

    def read_dump(self) -> None:
        assert self.unread_dump is not None
        if self.unread_dump.session != self.seen_session and self.step is Step.OPEN:
            self.phase = Phase.UP
        self.seen_session = self.unread_dump.session
        self.unread_dump = None

    def on_peer_key(self, key: int) -> None:
        """Handle a map server's message that the peer has another key."""
        self.mapped_key = key
        if self.phase is Phase.IDLE and self.omitted is Rule.AGREE_WHEN_IDLE:
            self._reset_peer()
        else:
            self._begin()

    def register_key(self) -> None:
        self.registered_key = 1

    def switch_key(self) -> None:
        """Take the peer out of the up set, and give the registered key to the interface."""
        self.device_key = self.registered_key
        self.sent_initiation = 0
        self.is_rate_limited = False
        self.receive_only = frozenset(filter(None, (self.current, self.next)))
        self.unread_dump = None
        if self.phase is Phase.IDLE:
            self.step = Step.OFF
        else:
            self._begin()

    def reset_alone(self) -> None:
        """Reset the tunnel unilaterally, without waiting further for the peer's consent."""
        agreement = self._agreement()
        agreement.give_up()
        self._follow(agreement)

    def restart(self) -> None:
        """Restart the agent, which loses its memory. The up set and the interface stay."""
        self.ours = 0
        self.theirs = 0
        self.seen_session = self.current
        self.unread_dump = None
        self.mapped_key = self.peer_key
        if self.omitted is Rule.TRUST_UP_SET:
            has_session = self.current is not None and self.current not in self.receive_only
            self.phase = Phase.UP if has_session else Phase.IDLE
            self.step = Step.OPEN
        elif self.phase is not Phase.UP:
            self.phase = Phase.IDLE
            self.step = Step.OFF

    def restart_with_clock_set_back(self) -> None:
        self.restart()
        self.clock = CLOCK_SET_BACK

    def reboot(self) -> None:
        self._reset_peer()
        self.device_key = self.registered_key
        self.phase = Phase.IDLE
        self.ours = 0
        self.theirs = 0
        self.step = Step.OPEN

    def _begin(self) -> None:
        agreement = self._agreement()
        agreement.begin(self.clock)
        self._follow(agreement)
        self.outbox.append(agreement.message())

    def _on_sync(self, sync: Sync) -> None:
        if self.omitted is Rule.ANSWER_STALE and sync.number < self.theirs:
            return
        if self.omitted is Rule.OVERTAKE_ECHO and sync.echo > self.ours:
            sync = sync._replace(echo=0)
        if self.omitted is Rule.ECHO:
            sync = sync._replace(echo=self.ours)
        agreement = self._agreement()
        if self.phase is Phase.IDLE and sync.number > self.theirs:
            agreement.begin(self.clock)  # After a restart it is at OFF, but has no number yet.
        needs_answer = agreement.on_sync(sync, self.clock)
        self._follow(agreement)
        if needs_answer:
            self.outbox.append(agreement.message())

    def _agreement(self) -> Agreement:
        return Agreement(self.ours, self.theirs, self.step)

    def _follow(self, agreement: Agreement) -> None:
        """Store an agreement, and make the up set and the interface as its step says."""
        if agreement.ours != self.ours:  # A reset has begun.
            self.clock += CLOCK_TICK
            self.phase = Phase.PENDING
            self.step = Step.OFF
        if self.step is Step.OFF and agreement.step is not Step.OFF:
            self._reset_peer()
        if self.step is not Step.OPEN and agreement.step is Step.OPEN:
            self.unread_dump = None  # A dump that was requested before this step does not count.
        self.ours = agreement.ours
        self.theirs = agreement.theirs
        self.step = agreement.step

    # The interface

    def initiate(self) -> None:
        self.initiations += 1
        self.sent_initiation = self.initiations
        self.is_rate_limited = True
        self.outbox.append(Initiation(self.initiations, self.device_key, self.peer_key))

    def _reset_peer(self) -> None:
        """Remove the peer, and add it with its newest key. It stays invisible during GONE."""
        self.peer_key = self.mapped_key
        self.resets += 1
        self.sent_initiation = 0
        self.accepted_initiation = 0
        self.is_rate_limited = False
        self.previous = None
        self.current = None
        self.next = None
        self.receive_only = frozenset()
        self.excused = frozenset()
        self.seen_session = None
        self.unread_dump = None

    def _on_initiation(self, initiation: Initiation) -> None:
        has_peer = self.step is not Step.GONE or self.omitted is Rule.GONE
        keys = initiation.sender_key, initiation.recipient_key
        is_new = initiation.number > self.accepted_initiation
        if has_peer and is_new and keys == (self.peer_key, self.device_key):
            self.accepted_initiation = initiation.number
            self.sent_initiation = 0  # The peer's handshake has overwritten ours.
            self.is_rate_limited = True
            self.previous = None
            self.next = Session(1 - self.index, initiation.number, self.resets)
            self.outbox.append(Response(self.next))

    def _on_response(self, session: Session) -> None:
        if session.initiation == self.sent_initiation:
            self.sent_initiation = 0
            self.previous = self.next or self.current
            self.current = session
            self.next = None
            self.outbox.append(Data(session))  # This keepalive confirms the session.

    def _on_data(self, session: Session) -> None:
        if session == self.next:
            self.previous = self.current
            self.current = session
            self.next = None
            if session not in self.receive_only:
                self.outbox.append(Data(session))


_get_values = attrgetter(*[value.name for value in fields(Host)][3:])
