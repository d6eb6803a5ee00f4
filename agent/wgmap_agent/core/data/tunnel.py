"""The state machine of the data tunnel to one peer: its phases, events and transitions.

No packet waits for WireGuard's handshake, because the agents carry the packets themselves
(``flows``) until a *dump*, a reading of the WireGuard interface's state, shows a session. Only then
is traffic given to the interface. Whatever goes wrong later, the agent takes the traffic back, and
the two agents agree on a *reset*: each removes the other from WireGuard and adds it again.

``TABLE`` has a row for each event and a column for each phase: DORMANT, IDLE, PENDING and UP. A
cell has the next phase and the actions. For example, a PACKET for an IDLE tunnel makes it PENDING
and causes a lookup, and the SESSION makes it UP. If data then gets no reply, QUIET checks whether
either end has a new endpoint, and LOST leads back to PENDING, with a reset and another lookup.

A tunnel combines five smaller parts that know nothing of each other: ``handshake``, ``path``,
``path_mtu``, ``protection`` and ``session``.
"""

from dataclasses import dataclass, field
from enum import StrEnum, auto

from wgmap.addresses import Endpoint
from wgmap.daemon.metrics.histogram import Histogram
from wgmap.net.routes import MIN_MTU
from wgmap.wg.interface import TRIGGER_KEEPALIVE_S, PeerState
from wgmap.wg.keys import PresharedKey, PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.data.agreement import Step, Sync
from wgmap_agent.core.data.early_crypto import MessageType, Seal
from wgmap_agent.core.data.handshake import Handshake, HandshakeState
from wgmap_agent.core.data.key_exchange import Input
from wgmap_agent.core.data.pacing import RetryPacer
from wgmap_agent.core.data.path import Path
from wgmap_agent.core.data.path_mtu import PathMtu
from wgmap_agent.core.data.protection import Protection
from wgmap_agent.core.data.session import KEEPALIVE_BYTES, Activity, Session
from wgmap_agent.core.schedule import NEVER
from wgmap_agent.core.types import Attachment, Mapping, PeerEntry, PeerStatus

HANDSHAKE_RTTS = 3  # initiation and response, the first data, and the other side's delay
DIRECT_CHECKS = 3  # Then a server notifies the peer, which cannot read probes after a restart.
# A setup without a key makes no handshake for so long, which lets the search reach the relay. Later
# handshakes fail, but show the peer that WireGuard's messages pass.
KEY_WAIT_S = 2.5
RELAYED_MTU = MIN_MTU  # A relayed packet crosses two tunnels, and must not be fragmented in either.


class Phase(StrEnum):
    """A tunnel's phase, as ``status`` shows it. UP with unanswered data is shown as "silent"."""

    DORMANT = "dormant"  # Only the agent has the peer, and its unused key. ``status`` omits it.
    IDLE = "idle"  # The interface has the peer, but no session. Packets go to the agent.
    PENDING = "pending"  # The handshake is in progress. Packets go to the agent, and travel early.
    UP = "up"  # Packets bypass the agent.
    CLOSED = "closed"


class Event(StrEnum):
    """The events that drive a tunnel's state machine."""

    CONTACT = auto()  # One side has packets and no session.
    DOUBT = auto()  # The peer has a session, and gets no replies.
    PACKET = auto()  # A local packet needs the tunnel.
    PEER = auto()  # The peer's agent itself says that it uses no session.
    KEY = auto()  # A map server names another key of the peer.
    REKEYED = auto()  # Our interface has got another private key.
    SESSION = auto()  # The interface has completed a handshake.
    KIND = auto()  # One end has begun or ceased to take part in key exchanges.
    QUIET = auto()  # Data has had no reply for ``quiet_s``, or a relay may be unnecessary by now.
    LOST = auto()  # Data has had no reply for ``lost_s``, the peer is missing, or our key changes.
    PAUSED = auto()  # We are behind a NAT, and incoming data has stopped.
    EXPIRED = auto()  # WireGuard is about to discard the session.
    MOVED = auto()  # Our address or the peer's endpoint has changed.
    TIMEOUT = auto()  # The deadline has passed.
    UNUSED = auto()  # So has an idle tunnel's, whose key is worth keeping.
    WITHDRAWN = auto()  # The peer's mapping is gone.


class Action(StrEnum):
    """The side effects of a tunnel's state transition.

    The tunnel itself executes RESET and RETRY, and ``Agent`` the others.
    """

    RESET = auto()  # Distrust the session, and ask the peer for a reset.
    RETRY = auto()  # Take the handshake's next step.
    LOOK_UP = auto()  # Begin a contact: the map server notifies the peer.
    REVALIDATE = auto()  # Ask the quorum for the peer's mapping; the peer is notified as well.
    WAKE = auto()  # Set the endpoint again and send a keepalive, from which the peer learns ours.
    CHECK_NAT = auto()  # Find out whether our own NAT has changed.
    WATCH_NAT = auto()  # Let the servers tell us if it has; they stay silent otherwise.


_SET_UP = (Phase.PENDING,)
_CONTACT = (Phase.PENDING, Action.LOOK_UP)
_RESET = (Phase.PENDING, Action.RESET)
_RECONTACT = (Phase.PENDING, Action.RESET, Action.LOOK_UP)
_CLOSE = (Phase.CLOSED,)
COLUMNS = {Phase.DORMANT: 0, Phase.IDLE: 1, Phase.PENDING: 2, Phase.UP: 3}
TABLE: dict[Event, tuple[tuple[Phase | Action, ...], ...]] = {
    Event.CONTACT: (_SET_UP, _SET_UP, (), ()),
    Event.DOUBT: (_CONTACT, _CONTACT, (), (Action.WAKE,)),
    Event.PACKET: (_CONTACT, _CONTACT, (), ()),
    Event.PEER: (_SET_UP, _SET_UP, (), _RESET),
    Event.KEY: ((), _RECONTACT, (Action.RESET, Action.LOOK_UP), _RECONTACT),
    Event.REKEYED: ((), (Action.RESET,), (Action.RESET,), _RECONTACT),
    Event.SESSION: ((), (Phase.UP,), (Phase.UP,), ()),
    Event.KIND: ((), (Action.RESET,), (Action.RESET,), _RECONTACT),
    Event.QUIET: ((), (), (), (Action.REVALIDATE, Action.CHECK_NAT)),
    Event.LOST: ((), (), (), _RECONTACT),
    Event.PAUSED: ((), (), (), (Action.WAKE, Action.WATCH_NAT)),
    Event.EXPIRED: ((), (), (), (Phase.IDLE,)),
    Event.MOVED: ((), (), (), (Action.WAKE,)),
    Event.TIMEOUT: (_CLOSE, _CLOSE, (Action.RETRY,), ()),
    Event.UNUSED: ((), (Phase.DORMANT,), (), ()),
    Event.WITHDRAWN: (_CLOSE, _CLOSE, _CLOSE, _CLOSE),
}


@dataclass(slots=True)
class OwnEnd:
    """The local properties that all tunnels share, such as our key and the interface's MTU."""

    key: PublicKey
    is_restricted: bool  # The network allows only the map servers' port.
    mtu: int = 0  # of the data interface
    exit_versions: frozenset[int] = frozenset()  # the IP versions that we forward as an exit
    setups: Histogram = field(default_factory=Histogram)  # the time from PENDING to UP
    pacer: RetryPacer = field(default_factory=RetryPacer)


class Tunnel:
    """The state machine of the data tunnel to one WireGuard peer."""

    def __init__(
        self, context: Context, attachment: Attachment, own: OwnEnd, mapping: Mapping, now: float
    ) -> None:
        self._settings = context.settings
        self._epoch = context.epoch
        self._counters = context.counters
        self._attachment = attachment
        self._own = own
        self.mapping = mapping  # the newest
        self.key = mapping.key  # on the interface; a newer key replaces it with the next reset
        self.phase = Phase.IDLE
        self.since = now  # when the phase began
        self.protection = Protection(context.settings, context.epoch)
        self._start_over(used_at=now)
        # A probe is to tell the initiator that our interface has the peer and the key.
        self.is_ready_due = False
        self.rtt: float | None = None  # the latest to the peer's agent, including its queue
        self.heard_at = -NEVER  # the last message of the peer's agent
        self.setup_s = 0.0  # how long its last setup took
        self.is_wanted = False  # This host has had packets for the peer since it was last up.
        # The IP versions that the peer forwards as an exit, by its last acknowledgement, if any.
        self.exit_versions: frozenset[int] | None = None
        self._actions: set[Phase | Action] = set()
        self._revalidated_at = -NEVER
        self._pause_at = NEVER  # unless more data arrives by then
        # when the peer's CPU share will have covered the work that it caused
        self._paid_until = 0.0

    def _start_over(self, used_at: float) -> None:
        """Set all that a peer loses when it leaves the interface."""
        settings = self._settings
        self.handshake = Handshake(settings, self._epoch)
        self.path = Path(self.mapping.endpoints, self._attachment.is_relay, settings.failback_s)
        self.path_mtu = PathMtu()
        self.session = Session(used_at=used_at)

    # Outputs

    @property
    def deadline(self) -> float:
        """The time at which ``Event.TIMEOUT`` is due."""
        if self.phase is Phase.DORMANT:
            return self.session.used_at + self._settings.unconfirmed_s
        if self.phase is Phase.IDLE:
            return max(self.since, self.session.used_at + self._settings.idle_timeout_s)
        return self.handshake.deadline if self.phase is Phase.PENDING else NEVER

    @property
    def is_at_rest(self) -> bool:
        """Whether the tunnel neither has a session nor is being set up."""
        return self.phase in (Phase.DORMANT, Phase.IDLE)

    @property
    def has_output(self) -> bool:
        """Whether actions, probes, an offer or an answer are waiting."""
        has_probes = self.path.has_probes or self.path_mtu.has_probes
        return bool(self._actions) or has_probes or self.protection.exchange.is_due

    @property
    def mtu(self) -> int | None:
        """The largest packet for the peer, if that is smaller than the interface's MTU."""
        return RELAYED_MTU if self.path.is_relayed else self.path_mtu.limit

    @property
    def expects_nat(self) -> bool:
        """Whether a NAT was observed at either end. Then all endpoints are tried at once."""
        is_restricted = self._own.is_restricted or self._attachment.uses_tls
        return bool(self._attachment.outside or is_restricted or self.mapping.has_nat)

    def may_be_exit_for(self, version: int) -> bool:
        """Return whether the peer is an authorised exit node that may forward an IP version."""
        is_declined = self.exit_versions is not None and version not in self.exit_versions
        return self.mapping.is_exit and not is_declined

    def take_actions(self) -> set[Phase | Action]:
        """Return and clear the phases that were entered and the actions that are due."""
        actions = self._actions
        self._actions = set()
        return actions

    def timeout_s(self, unknown_s: float | None = None) -> float:
        """Return the timeout for the peer's answers; ``unknown_s`` applies without an RTT."""
        if self.rtt is None:
            return self._settings.first_retry_s if unknown_s is None else unknown_s
        return self._settings.retry_s + HANDSHAKE_RTTS * self.rtt

    def peer(self) -> PeerEntry | None:
        """Return the peer as the interface should have it; None if dormant, or amid a reset."""
        if self.phase is Phase.DORMANT or self.handshake.agreement.step is Step.GONE:
            return None
        keepalive_s = TRIGGER_KEEPALIVE_S if self.handshake.is_initiating else 0
        prefixes = tuple(self.mapping.prefixes)
        endpoint = self.path.wireguard_endpoint
        secret = self.protection.interface_key
        return PeerEntry(endpoint, prefixes, keepalive_s, self.handshake.resets, secret)

    def key_targets(self, source: Endpoint | None = None) -> tuple[Endpoint, ...]:
        """Return the endpoints to which our offer is sent, or our answer to one from ``source``."""
        attempts = self.handshake.attempts if self.phase is Phase.PENDING else 0
        is_overdue = max(attempts, self.protection.checks) > 1
        return self.path.long_targets(source, is_overdue=is_overdue)

    def has_current_keys(self, seal: Seal) -> bool:
        """Return whether a seal is made of the newest data keys of both ends."""
        return (seal.own, seal.peer) == (self._own.key, self.mapping.key)

    def status(self, now: float) -> PeerStatus:
        """Describe the tunnel for ``wgmap-agent status``."""
        dump = self.session.last_dump
        has_handshake = dump is not None and bool(dump.last_handshake)
        # The age comes from our monotonic clock, because the wall clock may have been set.
        age_s = max(0.0, now - self.session.established_at)
        return PeerStatus(
            key=str(self.key),
            eids=tuple(map(str, self.mapping.prefixes)),
            endpoint=None if self.path.endpoint is None else str(self.path.endpoint),
            path="relay" if self.path.is_relayed else "direct",
            last_handshake_s=age_s if has_handshake else None,
            rx=dump.rx_bytes if dump else None,
            tx=dump.tx_bytes if dump else None,
            state="silent" if self.is_silent(now) else self.phase,
            name=self.mapping.name or None,
            resets_alone=self.handshake.resets_alone,
            kind=self.protection.kind if self.phase is Phase.UP else None,
        )

    def awaits_peer(self) -> bool:
        """Return whether data, or a setup's first attempt, has had no answer at all from the peer.

        Each later attempt has a lookup of its own.
        """
        if self.phase is Phase.UP:
            return self.heard_at < self.session.unanswered_since != NEVER
        is_first = self.phase is Phase.PENDING and not self.handshake.attempts
        return is_first and self.heard_at < self.since

    def is_silent(self, now: float) -> bool:
        """Return whether the tunnel is up, but data has had no reply for ``quiet_s``."""
        silence_s = now - self.session.unanswered_since
        return self.phase is Phase.UP and silence_s > self._settings.quiet_s

    # The peer's share of our CPU

    def charge(self, now: float, cost: int) -> None:
        """Charge work to the peer's CPU quota, in units of one early message. It may overdraw."""
        self._paid_until = max(self._paid_until, now) + cost / self._settings.share_per_s

    def admit(self, now: float, cost: int) -> bool:
        """Charge work that the peer requests; return False if its CPU quota is used up."""
        if self._paid_until - now >= self._settings.share_burst_s:
            self._counters["peer_rate_limited"] += 1
            return False
        self.charge(now, cost)
        return True

    # Inputs

    def on(self, event: Event, now: float) -> None:
        """Process an event according to the tunnel's transition table."""
        is_hopeless = now - self.since > self._settings.handshake_timeout_s
        if event is Event.TIMEOUT and self.phase is Phase.PENDING and is_hopeless:
            self._counters["tunnel_setup_timed_out"] += 1
            event = Event.WITHDRAWN
        if event is Event.PACKET and self.phase is Phase.PENDING and not self._repeats_lookups(now):
            self._actions.add(Action.LOOK_UP)  # The peer may have closed its end meanwhile.
        self.is_wanted |= event is (Event.LOST if self.phase is Phase.UP else Event.PACKET)
        outcomes = TABLE[event][COLUMNS[self.phase]]
        self._counters[f"tunnel_event_{event}"] += bool(outcomes)
        was_up = self.phase is Phase.UP
        for outcome in outcomes:
            self._actions.add(outcome)
            if isinstance(outcome, Phase):
                self._enter(outcome, now)
            elif outcome is Action.RESET:
                self._distrust_session(now, was_up=was_up)
            elif outcome is Action.RETRY:
                self._retry(now)

    def on_mapping(self, now: float, mapping: Mapping) -> None:
        """Process the peer's newest mapping."""
        former_key = self.mapping.key
        self.mapping = mapping
        if self.phase is Phase.DORMANT:
            self.key = mapping.key
        if self.path.on_advertised(now, mapping.endpoints, expects_nat=self.expects_nat):
            self.on(Event.MOVED, now)
        if mapping.key != former_key:
            self.on(Event.KEY, now)

    def on_contact(self) -> None:
        """Cancel the planned lookup of the peer, because a tunnel setup (contact) has begun.

        The messages of an ongoing reset or key exchange are sent again.
        """
        self._actions.discard(Action.LOOK_UP)
        self._repeat_messages()

    def verify(self) -> None:
        """Allow packets and sessions with a peer from a former run, whose lookup has ended."""
        self.protection.verify()
        if self.heard_at > -NEVER:  # We may have ignored its offer, which a probe gets again.
            self.path.probe()

    def on_message(self, now: float) -> None:
        """Record an authentic message of the peer's agent."""
        self.heard_at = now
        self.handshake.on_peer_heard(now, self.timeout_s())

    def on_answer(self, now: float, source: Endpoint, rtt: float | None) -> None:
        """Process an acknowledgement, and the round trip of its packet if that is known."""
        was_searching = self.path.is_searching
        has_switched = self.path.on_answer(now, source)
        is_first_rtt = self.rtt is None and rtt is not None
        if rtt is not None:
            self.rtt = rtt
        if has_switched:
            self._counters["peer_failover"] += 1
            self.on(Event.MOVED, now)
            self._measure_mtu(now)
        # After a switch, an initiation that went to the former endpoint deserves no more time.
        if is_first_rtt and not (has_switched and self.handshake.is_initiating):
            self.handshake.restart_timeout(now, self.timeout_s())
        if has_switched or (was_searching and not self.path.is_searching):
            self._repeat_messages()

    def on_sync(self, now: float, sync: Sync) -> None:
        """Process the peer's message in the negotiation of a tunnel reset."""
        agreement = self.handshake.agreement
        if agreement.is_request(sync) or self.handshake.state is HandshakeState.STALE:
            self.on(Event.PEER, now)
        resets = self.handshake.resets
        is_initiator = self._is_initiator() and not self._awaits_key(now)
        self.handshake.on_sync(now, sync, self.timeout_s(), is_initiator=is_initiator)
        if self.handshake.resets != resets:
            self._counters["handshake_resets_data"] += 1
            self._on_reset()

    def on_fingerprint(
        self, now: float, fingerprint: bytes, began_at: float, *, is_probe: bool
    ) -> None:
        """Process the fingerprint of the peer's preshared key, from a contact that ``began_at``."""
        before = self.protection.is_plain, self.protection.key
        was_shown = self.protection.shown_at >= self.protection.changed_at
        self.protection.on_fingerprint(now, fingerprint, began_at, is_probe=is_probe)
        if not was_shown and self.protection.shown_at == now:
            self._prolong_passive(now)  # The peer could not initiate before it had the key.
        self._follow_key(now, *before)

    def on_key_message(self, now: float, kind: int, payload: bytes, began_at: float) -> None:
        """Process the peer's offer or answer, from a contact that ``began_at``.

        Raises ValueError if it is malformed.
        """
        protection = self.protection
        before = protection.is_plain, protection.key
        data_keys = b"".join(sorted((self._own.key, self.mapping.key)))
        if kind == MessageType.KEY_OFFER:
            protection.on_offer(now, payload, data_keys, began_at, is_lower=self._is_initiator())
        else:
            protection.on_answer(now, payload, data_keys)
        self._follow_key(now, *before)

    def search(self) -> None:
        """Probe all of the peer's endpoints after our address change, if a NAT or relay is used."""
        if self.phase is Phase.UP and (self.expects_nat or self.path.is_relayed):
            self.path.search()
            self._actions.add(Action.REVALIDATE)

    def on_interface_dump(self, state: PeerState | None, asked: float, now: float) -> None:
        """Process the peer's state, if any, in a WireGuard dump that was requested at ``asked``."""
        self.protection.forget_former_key(now)
        if asked <= max(self.since, self.handshake.changed_at):
            return  # The dump may be older than our last change of the interface.
        if state is None:
            self.on(Event.LOST, now)
        else:
            self._on_activity(now, self.session.on_dump(now, state))
            self.path.on_interface_dump(now, asked, state.endpoint)
        if self.phase is not Phase.PENDING or asked <= self.handshake.changed_at:
            return
        # The peer's interface drops an initiation until its agent has added us.
        has_waited = asked >= self.since + self._settings.poll_min_s
        if has_waited and self._is_first_attempt() and not self.path.is_searching:
            self.handshake.is_peer_ready = True
        self._initiate_if_ready(now)
        if self.deadline <= asked:  # Only a dump from after the deadline shows a failure.
            self.on(Event.TIMEOUT, now)

    def adopt(self, now: float, state: PeerState, age_s: float, *, was_up: bool) -> None:
        """Take over the peer from a former run. ``age_s`` is the age of its session.

        A tunnel that was not up may have consented to a reset, so its session is not trusted.
        """
        self.path.endpoint = state.endpoint
        self.session = Session(state, dumped_at=now, established_at=now - age_s, used_at=now)
        if not was_up or age_s >= self._settings.expires_s:
            self.handshake.invalidate(now)
            return
        self.phase = Phase.UP
        if not self.protection.adopt(state.preshared_key):
            self.on(Event.KIND, now)  # The peer may be sending in that session, which ends now.

    # Transitions

    def _enter(self, phase: Phase, now: float) -> None:
        if phase is Phase.UP and self.phase is Phase.PENDING:
            self._own.setups.observe(now - self.since)
            # The initiator has waited in vain for an answer, which says nothing about the RTT.
            has_waited = self.protection.is_enabled and self.heard_at < self.since
            idle_s = self._settings.answer_wait_s if has_waited else 0.0
            self.setup_s = max(0.0, now - self.since - idle_s)
        if phase is Phase.PENDING or (phase is Phase.UP and self.is_at_rest):
            self.protection.use()  # The peer may have sent early packets that we have not seen.
        self.phase = phase
        self.since = now
        if phase is Phase.PENDING:
            self._counters["tunnel_setup_started"] += 1
            self._own.pacer.on_start(now)
            self.handshake.start(now, self.timeout_s())
            self._report_readiness()
            if not self.protection.is_verified:
                self._actions.add(Action.LOOK_UP)
        elif phase is Phase.UP:
            self._counters["handshake_completed"] += 1
            self.handshake.complete(now)
            self.is_ready_due = False
            dump = self.session.last_dump
            self.path.on_session(now, dump.endpoint if dump else None)
            self.session.established_at = now
            self.session.unanswered_since = NEVER
            self.is_wanted = False
            self._measure_mtu(now)
        elif phase is Phase.DORMANT:
            self._start_over(self.session.used_at)
        elif phase is Phase.CLOSED:
            self._actions = {Phase.CLOSED}

    def _distrust_session(self, now: float, *, was_up: bool) -> None:
        if self.phase is Phase.IDLE:
            self.handshake.invalidate(now)
        elif was_up:
            self.handshake.drain(now)
        else:
            self.handshake.request_reset(now, self.timeout_s())

    def _retry(self, now: float) -> None:
        if self.handshake.state is not HandshakeState.DRAINING and not self.handshake.is_postponed:
            turn_at = self._own.pacer.reserve(now)
            if turn_at > now:
                self.handshake.postpone(now, turn_at)
                return
        handshake = self.handshake
        resets = handshake.resets
        is_passive = handshake.state is HandshakeState.PASSIVE
        if is_passive or (handshake.is_open and handshake.changed_at >= self.protection.changed_at):
            self.path.end_trial()
        awaits_key = self._is_key_unsettled() and now < self.since + KEY_WAIT_S
        if handshake.on_deadline(now, self.timeout_s(), may_initiate=not awaits_key):
            self.path.on_handshake_timeout(now, handshake.attempts)
            self.protection.exchange.on(Input.TIMEOUT)
            if self._repeats_lookups(now):
                self._actions.add(Action.LOOK_UP)
        if handshake.resets != resets:
            self._counters["handshake_resets_alone"] += 1
            self._on_reset()

    def _repeat_messages(self) -> None:
        self.handshake.repeat_sync()
        self.protection.exchange.on(Input.NEW_PATH)

    def _repeats_lookups(self, now: float) -> bool:
        """Return whether each handshake retry of a pending tunnel also sends a new lookup.

        A lookup makes the peer reopen its side of the tunnel. So a side that has no packets to send
        stops at half its timeout, or the two agents would keep reopening each other for ever.
        """
        return self.is_wanted or now - self.since < self._settings.handshake_timeout_s / 2

    def _on_reset(self) -> None:
        """Record that the peer is removed from the interface, and added with its newest key."""
        self.key = self.mapping.key
        self.session.last_dump = None
        self.protection.exchange.on_reset()

    def _is_initiator(self) -> bool:
        return self._own.key < self.mapping.key

    def _is_first_attempt(self) -> bool:
        """Return whether the handshake that is awaited follows no reset."""
        handshake = self.handshake
        return handshake.state is HandshakeState.PASSIVE and handshake.changed_at == self.since

    def _follow_key(self, now: float, was_plain: bool, former_key: PresharedKey | None) -> None:
        """Follow a message of the exchange. The arguments describe the protection before it."""
        protection = self.protection
        handshake = self.handshake
        is_changed = protection.key is not former_key
        has_ended = protection.key is None and is_changed
        if (has_ended or (was_plain and not protection.is_plain)) and handshake.is_open:
            self.on(Event.KIND, now)
        if is_changed and protection.key is not None:
            self._counters["key_exchanges"] += 1
            if self.phase is Phase.PENDING:
                self._on_key_in_setup(now, is_first=former_key is None)
        if protection.is_plain and not was_plain and self.phase is Phase.PENDING:
            self._report_readiness()
        self._initiate_if_ready(now)

    def _report_readiness(self) -> None:
        """Have a probe tell the initiator once our interface has the agreed key, or needs none."""
        protection = self.protection
        is_agreed = protection.key is not None or (protection.is_enabled and protection.is_plain)
        self.is_ready_due = is_agreed and not self._is_initiator()

    def _on_key_in_setup(self, now: float, *, is_first: bool) -> None:
        self._report_readiness()
        if not self.expects_nat:  # Behind NATs, a failed search is no sign of a filter.
            self.path.begin_trial()
        self._prolong_passive(now, is_unbounded=is_first)

    def _prolong_passive(self, now: float, *, is_unbounded: bool = False) -> None:
        """Wait anew for the peer's initiation. A peer cannot prolong that by key after key."""
        handshake = self.handshake
        may_prolong = is_unbounded or now < handshake.changed_at + self._settings.retry_max_s
        if handshake.state is HandshakeState.PASSIVE and may_prolong:
            handshake.restart_timeout(now, self.timeout_s())

    def _is_key_unsettled(self) -> bool:
        return self.protection.is_unsettled(is_heard=self.heard_at >= self.since)

    def _awaits_key(self, now: float) -> bool:
        """Return whether our initiation should wait until both interfaces have the same key."""
        # At its own timeout the peer initiates, and the two would cross. It may know the RTT.
        wait_s = self.timeout_s(2 * self._settings.answer_wait_s) / 2
        is_peer_ready = self.protection.is_peer_ready(now, self.since, wait_s)
        return self._is_key_unsettled() or not is_peer_ready

    def _initiate_if_ready(self, now: float) -> None:
        """Send the initiation if that is our part, the peer is ready, and the key is agreed."""
        handshake = self.handshake
        is_ready = handshake.state is HandshakeState.PASSIVE and handshake.is_peer_ready
        if is_ready and self._is_initiator() and not self._awaits_key(now):
            handshake.initiate(now, self.timeout_s())

    def _on_activity(self, now: float, activity: Activity) -> None:
        # A NAT that restarts cuts off a host that only answers, although it misses no reply.
        if self._attachment.outside and activity.received > KEEPALIVE_BYTES:
            self._pause_at = now + self._settings.pause_s
        elif self._pause_at <= now:
            self._pause_at = NEVER
            self.on(Event.PAUSED, now)
        if activity.has_handshake and self.handshake.is_open:
            self.on(Event.SESSION, now)
        if self.phase is Phase.UP:
            self._check_session(now)
        if self.phase is Phase.UP:
            self._check_key(now, is_in_use=activity.has_handshake or bool(activity.received))
        if activity.sent > MIN_MTU:
            self._measure_mtu(now)

    def _check_key(self, now: float, *, is_in_use: bool) -> None:
        """Replace an established tunnel's used key, and probe until the peer shows the newest."""
        protection = self.protection
        is_silent = self.heard_at < protection.checked_at
        if protection.take_check(now, is_in_use=is_in_use):
            self.path.probe()
            if is_silent and protection.checks > DIRECT_CHECKS:
                self._actions.add(Action.REVALIDATE)
        protection.renew(now, self.since, is_lower=self._is_initiator())

    def _check_session(self, now: float) -> None:
        """Classify an established WireGuard session as active, quiet, lost or expired."""
        settings = self._settings
        unanswered_since = self.session.unanswered_since
        if now - self.session.established_at > settings.expires_s:
            self.on(Event.EXPIRED, now)
        elif now - unanswered_since > settings.lost_s:
            self.on(Event.LOST, now)
        elif self.is_silent(now):
            self.path.on_silence(unanswered_since + settings.quiet_s, expects_nat=self.expects_nat)
            if now - self._revalidated_at > settings.lost_s:
                self._revalidated_at = now
                self.path_mtu.expire()
                self.on(Event.QUIET, now)
        elif self.path.try_better(now):
            self.on(Event.QUIET, now)

    def _measure_mtu(self, now: float) -> None:
        if self.phase is Phase.UP and self.path.endpoint and not self.path.is_relayed:
            self.path_mtu.measure(now, self.path.endpoint, self._own.mtu)
