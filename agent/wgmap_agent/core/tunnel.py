"""One tunnel: three phases and one table. Nobody else decides about handshakes.

The first packets travel from agent to agent (``flows``), so none waits for WireGuard's handshake.
That may take its time: one side starts it, a deadline repeats a lost message, and a device dump
shows that it is complete. Then the route changes.

A reset is decided on a dump, so it can destroy a handshake that came after the dump; the other side
then has a session that leads nowhere, until the next handshake replaces it (ADR 6). Hence the
higher key does not reset within ``late_s`` of the peer's contact, and a session that came later
than that carries packets only after another ``late_s``.
"""

from dataclasses import dataclass, field
from enum import StrEnum, auto

from wgmap.addresses import Endpoint
from wgmap.wg.device import PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.path import Path
from wgmap_agent.core.types import Common, Mapping, PeerEntry, PeerStatus

NEVER = float("inf")
KEEPALIVE_BYTES = 32  # nobody answers a keepalive, so it is no data that waits for an answer
RTTS = 3  # initiation, response, first data; and the other side's delay


class Phase(StrEnum):
    """The words of ``wgmap-agent status``, which says ``silent`` for UP with unanswered data."""

    IDLE = "idle"  # on the device, no session; packets go to the TUN
    PENDING = "pending"  # the handshake is in progress; packets go to the TUN and travel early
    UP = "up"  # the route leads to the data device
    CLOSED = "closed"


class Event(StrEnum):
    """What can happen to a tunnel."""

    CONTACT = auto()  # a map server: one side wants to send, and has no session
    DOUBT = auto()  # a map server: the peer has a session, and hears nothing
    PACKET = auto()  # the TUN
    SESSION = auto()  # device dump: a new handshake is complete
    QUIET = auto()  # device dump: data was sent and nothing came back for ``quiet_s``; or a relay
    LOST = auto()  # ... for ``lost_s``, or the peer is missing; or our private key was switched
    PAUSED = auto()  # device dump: we are behind a NAT, and no more data came for ``pause_s``
    EXPIRED = auto()  # device dump: WireGuard is about to forget the session
    MOVED = auto()  # our own address changed, or the peer's advertised endpoint
    TIMEOUT = auto()  # the deadline
    WITHDRAWN = auto()  # the mapping is gone


class Do(StrEnum):
    """What an event leads to besides another phase; the agent does all but the first."""

    RESET = auto()  # start the handshake again
    ASK = auto()  # look the peer up; the map server notifies it
    DOUBT = auto()  # the same with the refresh bit; no contact begins
    WAKE = auto()  # set the endpoint again, send a keepalive: the peer learns our address
    PROBE = auto()  # find out whether our NAT has changed


_SETUP, _ASK, _CLOSE, _WAKE = (Phase.PENDING,), (Phase.PENDING, Do.ASK), (Phase.CLOSED,), (Do.WAKE,)
TABLE: dict[Event, tuple[tuple[Phase | Do, ...], ...]] = {
    #               IDLE       PENDING    UP
    Event.CONTACT: (_SETUP, (), _SETUP),
    Event.DOUBT: (_ASK, (), _WAKE),
    Event.PACKET: (_ASK, (), ()),
    Event.SESSION: ((Phase.UP,), (Phase.UP,), ()),
    Event.QUIET: ((), (), (Do.DOUBT, Do.PROBE)),
    Event.LOST: ((), (), _ASK),
    Event.PAUSED: ((), (), (Do.WAKE, Do.PROBE)),
    Event.EXPIRED: ((), (), (Phase.IDLE,)),
    Event.MOVED: ((), (), _WAKE),
    Event.TIMEOUT: (_CLOSE, (Do.RESET, Do.ASK), _ASK),
    Event.WITHDRAWN: (_CLOSE, _CLOSE, _CLOSE),
}
COLUMNS = {Phase.IDLE: 0, Phase.PENDING: 1, Phase.UP: 2}


@dataclass(eq=False, slots=True)
class Tunnel:
    """What is known of a peer that has a place on the data device. Only its methods change it."""

    common: Common
    mapping: Mapping  # the newest
    key: PublicKey  # the one in use: another one is taken with the next session
    since: float  # when the phase began
    path: Path = field(init=False)
    phase: Phase = Phase.IDLE
    deadline: float = NEVER
    todo: tuple[Phase | Do, ...] = ()  # what events led to: for the agent
    # The handshake.
    starts: bool = False  # we start it
    tries: int = 0
    reset: int = 0
    begun: float = 0.0
    waits_since: float = 0.0  # the deadline counts from here: ``begun``, or later
    awaited: float = 0.0  # by then the peer's initiation is here, if it has begun a contact
    rtt: float | None = None  # to the peer, not to a map server
    heard: bool = False  # the peer's device sent something since ``begun``
    settles: bool = False  # it is complete, but came late: the route changes at the deadline
    # The session, by device dumps.
    read: PeerState | None = None
    read_at: float = 0.0
    session_at: float = 0.0
    data_at: float = 0.0  # when data was sent or received last, but for a few seconds
    unanswered: float = NEVER  # data was sent since then, and nothing came back
    received_at: float = -NEVER  # the last dump that showed something from the peer
    quiet_at: float = -NEVER
    pause_at: float = NEVER  # unless more data is received by then
    paid_at: float = 0.0  # by then the peer's share covers all the work that it has caused

    def __post_init__(self) -> None:
        settings, endpoints = self.common.settings, self.mapping.endpoints
        self.path = Path(settings, endpoints, next(iter(endpoints), None), self.common.relays)
        self.path.has_nat = self._has_nat()
        self.deadline = self.since + settings.idle_timeout_s

    @property
    def is_receiving(self) -> bool:
        """Whether the peer was sending through the session at the last device dump."""
        is_recent = self.read_at - self.received_at < self.common.settings.pause_s
        return self.phase is Phase.UP and is_recent

    def charge(self, now: float, cost: int) -> None:
        """Count work that the peer has caused, in early messages; it may overdraw its share."""
        self.paid_at = max(self.paid_at, now) + cost / self.common.settings.share_per_s

    def admit(self, now: float, cost: int) -> bool:
        """Charge work that the peer asks for; False if its share is used up: it is not done."""
        if self.paid_at - now >= self.common.settings.share_burst_s:
            self.common.counters["peer_rate_limited"] += 1
            return False
        self.charge(now, cost)
        return True

    def on(self, event: Event, now: float) -> None:
        """Take in an event."""
        settings, counters = self.common.settings, self.common.counters
        if event is Event.CONTACT and self.phase is Phase.UP and self.key == self.mapping.key:
            if now - self.session_at < settings.staleness_s:
                return  # it is about the session that we have: both sides asked at once
            if self._is_lower():
                self._reset()  # the peer has lost the session: we would send into the old one
        if event is Event.LOST:
            self.rtt = None  # the peer may still send through the old session: no early reset
        if event is Event.TIMEOUT and self.phase is Phase.PENDING:
            if now - self.since > settings.handshake_timeout_s:
                event = Event.WITHDRAWN
                counters["tunnel_setup_timed_out"] += 1
            elif self.key != self.mapping.key:
                self._begin(now)
                return
            elif self.heard:  # a handshake is in progress, and a reset would destroy it
                self._wait(now)
                return
        what = TABLE[event][COLUMNS[self.phase]]
        counters[f"tunnel_event_{event}"] += bool(what)
        for do in what:
            self._do(do, now)

    def _do(self, do: Phase | Do, now: float) -> None:
        settings, counters = self.common.settings, self.common.counters
        self.todo = (do,) if do is Phase.CLOSED else (*self.todo, do)  # a closed one asks nobody
        if do is Phase.UP and self.phase is Phase.PENDING:
            self.common.setups.observe(now - self.since)
        if isinstance(do, Phase):
            self.phase, self.since, self.deadline, self.settles = do, now, NEVER, False
        if do is Phase.PENDING:
            counters["tunnel_setup_started"] += 1
            self.begun, self.starts, self.tries = now, False, 0
            self._change_key(now)
        elif do is Do.RESET:
            self.tries += 1
            self._reset()
            self.path.failed(now, self.tries)
            self._begin(now)
        elif do is Phase.UP:
            self.session_at, self.unanswered = now, NEVER
            counters["handshake_completed"] += 1
        elif do is Phase.IDLE:
            self.deadline = max(now, self.data_at + settings.idle_timeout_s)

    def _change_key(self, now: float) -> None:
        """Have a handshake with the newest key made, after what the old session still carries."""
        self.settles = False
        if self.key != self.mapping.key and self.read:  # a session may have come since that dump
            self.deadline = now + self.late_s()
        else:
            self._begin(now)

    def _begin(self, now: float) -> None:
        """Have a handshake made. The lower key starts it, the other one only when that failed."""
        if self.key != self.mapping.key:
            self.key, self.read = self.mapping.key, None
        self.begun = now
        self.starts = self.tries > 0
        self._wait(now)

    def _is_lower(self) -> bool:
        return self.common.identity.data_key < self.key

    def _reset(self) -> None:
        """Have the peer removed and added: its device's counters begin again."""
        self.reset += 1
        self.read = None
        self.common.counters["handshake_resets_data"] += 1

    def _wait(self, now: float) -> None:
        self.heard, self.waits_since, self.deadline = False, now, now + self._timeout()

    def _timeout(self) -> float:
        """Return how long a handshake may take. Twice as long for the higher key: tries differ."""
        settings = self.common.settings
        wait = min(settings.retry_max_s, self.late_s() * 2 ** min(self.tries, 20))
        if self.tries:  # initiations that crossed once are not to cross again
            wait *= self.common.rng.uniform(1.0, 1.2)
        return wait if self._is_lower() else 2 * wait

    def late_s(self, unknown_s: float | None = None) -> float:
        """Return when an answer of the peer is late, by its distance if that is known."""
        settings = self.common.settings
        if self.rtt is None:
            return settings.first_retry_s if unknown_s is None else unknown_s
        return settings.retry_s + RTTS * self.rtt

    def take_todo(self) -> set[Phase | Do]:
        """Return what the agent has to do, once."""
        todo, self.todo = set(self.todo), ()
        return todo

    def answered(self, now: float, source: Endpoint, rtt: float | None) -> None:
        """Take in that the peer's agent answered: from where, and how far it is, if known."""
        is_other = self.path.answered(now, source)
        if self.rtt is None:
            self.waits_since = now  # it may know of the contact only since then
        if rtt is not None:
            self.rtt = rtt if is_other else min(self.rtt or NEVER, rtt)
        if is_other:
            self.common.counters["peer_failover"] += 1
            if self.phase is Phase.PENDING:  # an initiation went elsewhere, and may arrive
                self._wait(now)
            self.on(Event.MOVED, now)
        if self.phase is Phase.PENDING and self.key == self.mapping.key and not self.settles:
            self.deadline = max(self.waits_since + self._timeout(), self.awaited)

    def contacted(self, now: float) -> None:
        """Take in that the peer has begun a contact: with the lower key, it starts a handshake."""
        # A reset between its initiation and the next dump would leave it with a dead session.
        if self.phase is Phase.PENDING and self.key == self.mapping.key and not self._is_lower():
            self.awaited = now + self.late_s()
            self.deadline = max(self.deadline, self.awaited)

    def advertised(self, mapping: Mapping, now: float) -> None:
        """Take in a map server's newest word."""
        self.mapping = mapping
        self.path.has_nat = self._has_nat()
        if self.path.advertised(now, mapping.endpoints):
            self.on(Event.MOVED, now)
        if mapping.key == self.key:
            return
        match self.phase:
            case Phase.UP:  # until the peer has switched, and what it sent before is here
                if self.deadline == NEVER:
                    self.waits_since, self.deadline = now, now + self.late_s()
            case Phase.PENDING:
                self._change_key(now)
            case _:
                self.key = mapping.key

    def search(self, now: float) -> None:
        """Search for a path if a NAT is involved: the map servers know our new endpoint."""
        self.path.has_nat = self._has_nat()
        if self.path.has_nat and self.phase is Phase.UP:
            self.path.try_all()
            self._do(Do.DOUBT, now)

    def _has_nat(self) -> bool:
        is_hidden = self.common.outside or self.common.identity.control_port
        return bool(is_hidden or self.mapping.has_nat or self.path.is_relayed)

    def on_device_dump(self, state: PeerState | None, asked: float, now: float) -> None:
        """Take in what the device, asked at ``asked``, says of this peer; None: it has none."""
        if asked < max(self.since, self.begun):
            return  # it says nothing about this phase, or this try
        if state is not None:
            self._read(state, now)
            self.path.follow(now, asked, state.endpoint)
        elif self.phase is Phase.UP:
            self.on(Event.LOST, now)  # others removed the peer, and its session
        if self.phase is Phase.PENDING:
            # A device drops the first message of a peer that it doesn't have yet.
            is_ready = asked >= self.begun + self.common.settings.poll_min_s
            is_due = not (self.starts or self.settles or self.path.is_searching)
            if is_ready and is_due and self._is_lower():
                self.starts, self.begun = True, now
                self._wait(now)
            elif self.deadline <= asked:  # only a dump made after it shows what became of it
                self.on(Event.SESSION if self.settles else Event.TIMEOUT, now)
        elif self.phase is Phase.UP and self.deadline <= asked:
            # The peer has a new key. It switches when its registration is acknowledged, which may
            # be seconds after we heard of it, and sends with the old one until then.
            settings = self.common.settings
            sends_until = self.received_at + settings.first_retry_s
            self.deadline = min(sends_until, self.waits_since + settings.lost_s)
            if self.deadline <= now:
                self.on(Event.TIMEOUT, now)

    def rekeyed(self, state: PeerState | None) -> None:
        """Take in what the device has before it gets another private key, which ends that."""
        self.read, self.settles = state, False

    def _read(self, state: PeerState, now: float) -> None:
        old, self.read = self.read, state
        before, self.read_at = self.read_at, now
        received, sent = (old.rx_bytes, old.tx_bytes) if old else (0, 0)
        self.heard = self.heard or state.rx_bytes > received
        if max(state.rx_bytes - received, state.tx_bytes - sent) > KEEPALIVE_BYTES:
            self.data_at = now
        # A NAT that restarts cuts off a host that only answers: none of its data goes unanswered.
        if self.common.outside and state.rx_bytes - received > KEEPALIVE_BYTES:
            self.pause_at = now + self.common.settings.pause_s
        elif self.pause_at <= now:
            self.pause_at = NEVER
            self.on(Event.PAUSED, now)
        if state.last_handshake and state.last_handshake != (old and old.last_handshake):
            self.session_at = now
            if self.key == self.mapping.key:  # else the session ends when the peer switches keys
                self._complete(now)
        if state.rx_bytes != received:
            self.received_at, self.unanswered, self.path.is_doubted = now, NEVER, False
        elif state.tx_bytes - sent > KEEPALIVE_BYTES:
            self.unanswered = min(self.unanswered, before)
        if self.phase is Phase.UP:
            self._evaluate(now)

    def _complete(self, now: float) -> None:
        """Take in a handshake. If the peer may be resetting by now, early packets bridge that."""
        is_late = self.phase is Phase.PENDING and now - self.since > self.late_s()
        if is_late and self.rtt is not None and not self.settles:
            self.settles, self.deadline = True, now + self.late_s()
        else:
            self.on(Event.SESSION, now)

    def _evaluate(self, now: float) -> None:
        """Say what an established session is: in use, quiet, lost or over."""
        silent = now - self.unanswered
        if now - self.session_at > self.common.settings.expires_s:
            self.on(Event.EXPIRED, now)
        elif silent > self.common.settings.lost_s:
            self.on(Event.LOST, now)
        elif silent > self.common.settings.quiet_s:
            self.path.doubt()
            if now - self.quiet_at > self.common.settings.lost_s:
                self.quiet_at = now
                self.on(Event.QUIET, now)
        elif self.path.improve(now):
            self.on(Event.QUIET, now)

    def adopt(self, state: PeerState, now: float, *, is_kept: bool = True) -> None:
        """Continue with a session of a former run, if it lasts; ``is_kept``: our key stays."""
        made = state.last_handshake or 0.0
        age_s = self.common.epoch + now - made
        self.path.endpoint, self.session_at = state.endpoint, now - age_s
        self.read, self.read_at, self.data_at = state, now, now
        if is_kept and age_s < self.common.settings.expires_s and made >= self.common.key_since:
            self.phase, self.since, self.deadline = Phase.UP, now, NEVER

    def status(self, now: float) -> PeerStatus:
        """Describe the tunnel for ``wgmap-agent status``."""
        read = self.read
        made = read.last_handshake if read else None
        is_silent = self.phase is Phase.UP and now - self.unanswered > self.common.settings.quiet_s
        return PeerStatus(
            key=str(self.key),
            eids=tuple(map(str, self.mapping.prefixes)),
            endpoint=None if self.path.endpoint is None else str(self.path.endpoint),
            path="relay" if self.path.is_relayed else "direct",
            last_handshake_s=made and max(0.0, now - self.session_at),  # the clock may be set
            rx=read.rx_bytes if read else None,
            tx=read.tx_bytes if read else None,
            state="silent" if is_silent else self.phase,
        )

    def peer(self) -> PeerEntry:
        """Return the peer as the device should have it."""
        is_starting = self.phase is Phase.PENDING and self.starts
        keepalive_s = self.common.settings.keepalive_s if is_starting else 0
        return PeerEntry(self.path.endpoint, tuple(self.mapping.prefixes), keepalive_s, self.reset)
