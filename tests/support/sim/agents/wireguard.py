"""A model of a WireGuard interface, with the behaviour that can stall or break a handshake.

- A peer has one handshake state, so a received initiation overwrites our own.
- After an initiation or a response, no initiation is sent to that peer for 5 s.
- An initiation is dropped silently if its sender is unknown, if it was made for another key than
  the interface has, or if it follows another within 20 ms.
- 128 packets are staged while there is no session.
- The socket of an interface in user space takes no more datagrams at once than its buffer holds.
- A peer's endpoint follows its authenticated packets, and answers leave from the address at which
  those arrived.
- The initiator of a session renews it after 120 s.
- Removing a peer forgets all of this.
- With a new private key it no longer sends in the old sessions, but still receives in them.

There is no cryptography: a message names its sender's key, and is believed.

Real interfaces process handshakes in several threads, and check an initiation for replay before
they record it. So an initiation that arrives twice at once can be accepted twice (wireguard-go: 16
of 3000 on two CPUs; the kernel's code has the same two steps). The interface then responds
twice and forgets the session of its first response, which is the session that the initiator uses.
In this model that happens to every initiation that arrives twice within ``SIMULTANEOUS_S``.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from support.sim.agents.kernel import TUNNEL_MTU
from support.sim.agents.network import Datagram, Machine
from support.sim.agents.world import Timer
from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.parts import PACKET_BYTES
from wgmap.wg.interface import InterfaceState, PeerConfig, PeerState
from wgmap.wg.keys import NO_PRESHARED_KEY, PresharedKey, PublicKey

# From the WireGuard paper, sections 6.1 to 6.5.
REKEY_TIMEOUT_S = 5.0
REKEY_JITTER_S = 0.334
KEEPALIVE_TIMEOUT_S = 10.0
REKEY_AFTER_S = 120.0
REKEY_AFTER_RECEIVING_S = 165.0
REJECT_AFTER_S = 180.0
MESSAGE_BYTES = {"init": 148, "response": 92, "data": 32}  # without a payload

MAX_ATTEMPTS = 18
MAX_STAGED = 128
MIN_INITIATION_INTERVAL_S = 0.02
SIMULTANEOUS_S = 0.001
SOCKET_WAIT_S = 0.008  # until an interface on a busy machine reads its socket
STALE_SOURCE_S = 15.0  # after a move, until the interface clears a cached source address by itself


class Payload(NamedTuple):
    """An IP packet inside a tunnel."""

    source: IPAddress
    destination: IPAddress
    content: bytes | Datagram  # a datagram is on its way through a relay
    label: str = ""  # the last part of ``Datagram.kind``
    host_port: int = LISP_PORT  # In a control tunnel, it tells the agent's core from its gateway.


class Message(NamedTuple):
    """A WireGuard message."""

    kind: str  # init, response or data
    sender: PublicKey
    number: int  # of the initiation, or else of the session
    payload: Payload | None = None
    initiation: int = 0  # the initiation that a response answers
    recipient: PublicKey | None = None  # the key for which an initiation was made
    preshared_key: PresharedKey | None = None  # with which a response was made


@dataclass(slots=True, eq=False)
class Peer:
    """An interface's state for one peer. Sessions and initiations are identified by numbers."""

    key: PublicKey
    endpoint: Endpoint | None = None
    allowed_ips: tuple[IPNetwork, ...] = ()
    keepalive_s: int = 0
    preshared_key: PresharedKey | None = None
    source: IPAddress | None = None  # our address at which its last packet arrived
    source_stale_until: float = -inf
    staged: deque[Payload] = field(default_factory=lambda: deque(maxlen=MAX_STAGED))
    rx_bytes: int = 0
    tx_bytes: int = 0

    sent_initiation: int | None = None  # until its response arrives
    handshake_sent_at: float = -inf  # of our last initiation or response
    attempts: int = 0
    accepted_initiation: int = 0  # older ones are replays
    accepted_at: float = -inf

    previous: int | None = None
    current: int | None = None  # the session in which the interface sends
    next: int | None = None  # a responder's new session, until the first packet confirms it
    established_at: float = -inf
    is_initiator: bool = False  # of the current session
    last_handshake: float | None = None  # in seconds since 1970

    retransmit_timer: Timer = field(init=False)
    new_handshake_timer: Timer = field(init=False)  # runs while sent data has no answer
    passive_keepalive_timer: Timer = field(init=False)  # runs while received data has no answer
    persistent_keepalive_timer: Timer = field(init=False)

    @property
    def sessions(self) -> set[int]:
        """The sessions in which the interface accepts packets from this peer."""
        return {session for session in (self.previous, self.current, self.next) if session}


class WireGuardInterface:
    """A WireGuard interface of a machine.

    Attributes:
        is_dead: The interface neither sends nor receives.
        socket_capacity: The number of datagrams that fit into its socket; None for any number.
        removals: How often a peer was removed, which is how an agent resets a handshake.
        removed_peers: Those peers with their sessions, until the invariants have seen them.
        unreadable: The number of packets that it dropped because it did not have their session.
    """

    def __init__(
        self,
        machine: Machine,
        name: str,
        key: PublicKey,
        port: int,
        deliver: Callable[[Payload], None],
    ) -> None:
        """``deliver`` gets the packets that come out of a tunnel."""
        self.name = name
        self.key = key
        self.port = port
        self.fwmark = 0
        self.peers: dict[PublicKey, Peer] = {}
        self.is_dead = False
        self.socket_capacity: int | None = None
        self.removals = 0
        self.removed_peers: list[Peer] = []
        self.classical_sessions = 0  # that it has initiated without a preshared key
        self.unreadable = 0
        self._machine = machine
        self._world = machine.world
        self._deliver = deliver
        self._socket: deque[float] = deque()  # the arrival times of unread datagrams

    # Configuration

    def configure(self, *changes: PeerConfig) -> None:
        """Add, change or remove peers."""
        for change in changes:
            if change.remove:
                if peer := self.peers.get(change.key):
                    self.removals += 1
                    self.removed_peers.append(peer)
                    self._remove(change.key)
            elif change.key in self.peers or not change.update_only:
                self._update(self.peers.get(change.key) or self._add(change.key), change)

    def remove_all_peers(self) -> None:
        for key in list(self.peers):
            self._remove(key)

    def set_key(self, key: PublicKey) -> None:
        """Replace the private key. From now on, sending needs a new handshake."""
        self.key = key
        for peer in self.peers.values():
            peer.sent_initiation = None
            peer.handshake_sent_at = -inf
            peer.established_at = -inf

    def on_move(self) -> None:
        """Handle a change of the machine's address, which makes cached source addresses stale."""
        for peer in self.peers.values():
            peer.source_stale_until = self._world.now + STALE_SOURCE_S

    def dump(self) -> InterfaceState:
        peers = {
            peer.key: PeerState(
                peer.key,
                peer.endpoint,
                peer.allowed_ips,
                peer.keepalive_s,
                peer.last_handshake,
                peer.rx_bytes,
                peer.tx_bytes,
                peer.preshared_key,
            )
            for peer in self.peers.values()
        }
        return InterfaceState(self.name, self.key, self.port, peers, self.fwmark)

    def _add(self, key: PublicKey) -> Peer:
        peer = Peer(key)
        peer.retransmit_timer = Timer(self._world, lambda: self._retransmit(peer))
        peer.new_handshake_timer = Timer(self._world, lambda: self.initiate(peer))
        peer.passive_keepalive_timer = Timer(self._world, lambda: self._send_keepalive(peer))
        peer.persistent_keepalive_timer = Timer(self._world, lambda: self._keep_alive(peer))
        self.peers[key] = peer
        return peer

    def _remove(self, key: PublicKey) -> None:
        if peer := self.peers.pop(key, None):
            peer.retransmit_timer.cancel()
            peer.new_handshake_timer.cancel()
            peer.passive_keepalive_timer.cancel()
            peer.persistent_keepalive_timer.cancel()

    def _update(self, peer: Peer, change: PeerConfig) -> None:
        if (secret := change.preshared_key) is not None:
            peer.preshared_key = None if secret == NO_PRESHARED_KEY else secret
        if change.endpoint is not None:
            peer.endpoint = change.endpoint
            peer.source = None
            peer.source_stale_until = -inf
        if change.allowed_ips is not None and change.allowed_ips != peer.allowed_ips:
            taken = set(change.allowed_ips)
            for other in self.peers.values():  # A prefix belongs to one peer.
                other.allowed_ips = tuple(net for net in other.allowed_ips if net not in taken)
            peer.allowed_ips = change.allowed_ips
        if change.keepalive_s is not None:
            was_off = peer.keepalive_s == 0
            peer.keepalive_s = change.keepalive_s
            if was_off:
                self._keep_alive(peer)

    # Sending

    def send(self, payload: Payload) -> None:
        """Send a packet to the peer that has its destination, after a handshake if necessary."""
        if self.name == "ctl" and isinstance(payload.content, bytes):
            assert len(payload.content) <= PACKET_BYTES, "a control interface drops fragments"
        peer = self.find_peer(payload.destination)
        if peer is None:
            self._log("has no peer for", payload.destination)
            return
        peer.staged.append(payload)
        self._flush(peer)

    def find_peer(self, destination: IPAddress) -> Peer | None:
        """Return the peer with the longest allowed prefix that contains an address."""
        best = None
        best_length = -1
        for peer in self.peers.values():
            for prefix in peer.allowed_ips:
                if destination in prefix and prefix.prefixlen > best_length:
                    best = peer
                    best_length = prefix.prefixlen
        return best

    def sending_session(self, peer: Peer) -> int | None:
        """Return the session in which a packet would be sent now; None if it would be staged."""
        return peer.current if self._session_age_s(peer) <= REJECT_AFTER_S else None

    def initiate(self, peer: Peer, attempts: int = 0) -> None:
        """Start a handshake, unless a handshake message was sent in the last 5 s."""
        now = self._world.now
        if now - peer.handshake_sent_at < REKEY_TIMEOUT_S or peer.endpoint is None:
            return
        peer.attempts = attempts
        peer.handshake_sent_at = now
        peer.sent_initiation = next(self._world.serial_numbers)
        self._transmit(peer, Message("init", self.key, peer.sent_initiation, recipient=peer.key))
        peer.retransmit_timer.start(REKEY_TIMEOUT_S + self._world.rng.random() * REKEY_JITTER_S)

    def _retransmit(self, peer: Peer) -> None:
        if peer.attempts < MAX_ATTEMPTS:
            self.initiate(peer, peer.attempts + 1)
        else:
            peer.staged.clear()

    def _session_age_s(self, peer: Peer) -> float:
        return self._world.now - peer.established_at

    def _flush(self, peer: Peer) -> None:
        session = self.sending_session(peer)
        if session is None:
            self.initiate(peer)
            return
        while peer.staged:
            self._transmit(peer, Message("data", self.key, session, peer.staged.popleft()))
            if not peer.new_handshake_timer.is_running:
                peer.new_handshake_timer.start(KEEPALIVE_TIMEOUT_S + REKEY_TIMEOUT_S)
        self._renew(peer, REKEY_AFTER_S)

    def _renew(self, peer: Peer, after_s: float) -> None:
        if peer.is_initiator and self._session_age_s(peer) > after_s:
            self.initiate(peer)

    def _send_keepalive(self, peer: Peer) -> None:
        session = self.sending_session(peer)
        if session is not None and not peer.staged:
            self._transmit(peer, Message("data", self.key, session))

    def _keep_alive(self, peer: Peer) -> None:
        if peer.keepalive_s:
            self._send_keepalive(peer)
            self._flush(peer)
            peer.persistent_keepalive_timer.start(peer.keepalive_s)

    def _transmit(self, peer: Peer, message: Message) -> None:
        if self.is_dead or peer.endpoint is None:
            return
        kind = f"{self.name}.{message.kind}"
        length = MESSAGE_BYTES[message.kind]
        if payload := message.payload:
            content = payload.content
            size = len(content) if isinstance(content, bytes) else content.size
            length += min(size, TUNNEL_MTU)  # Of a larger packet only the first fragment counts.
            kind += f".{payload.label}" if payload.label else ""
        peer.tx_bytes += length
        peer.passive_keepalive_timer.cancel()
        if self._world.now < peer.source_stale_until:
            self._log("cannot send from its former address")
            return
        self._machine.send_udp(kind, self.port, peer.endpoint, message, length, source=peer.source)

    # Receiving

    def receive(self, datagram: Datagram) -> None:
        """Handle a WireGuard message from the underlay."""
        message: Message = datagram.content
        peer = self.peers.get(message.sender)
        if not self._has_buffer_space():
            self._log("drops", message.kind, "because its socket is full")
        elif self.is_dead or peer is None:
            self._log("drops", message.kind, "of an unknown peer")
        elif message.kind == "init":
            self._on_initiation(peer, datagram, message)
        elif message.kind == "response":
            self._on_response(peer, datagram, message)
        else:
            self._on_data(peer, datagram, message)

    def _has_buffer_space(self) -> bool:
        if self.socket_capacity is None:
            return True
        while self._socket and self._socket[0] <= self._world.now - SOCKET_WAIT_S:
            self._socket.popleft()
        if len(self._socket) >= self.socket_capacity:
            return False
        self._socket.append(self._world.now)
        return True

    def _on_initiation(self, peer: Peer, datagram: Datagram, message: Message) -> None:
        now = self._world.now
        interval_s = now - peer.accepted_at
        is_twin = message.number == peer.accepted_initiation and interval_s <= SIMULTANEOUS_S
        if message.recipient != self.key:
            self._log("drops an initiation for another key")
            return
        if message.number <= peer.accepted_initiation and not is_twin:
            self._log("drops a replayed initiation")
            return
        if interval_s <= MIN_INITIATION_INTERVAL_S and not is_twin:
            self._log("drops an initiation that follows another too soon")
            return
        self._on_authenticated(peer, datagram)
        peer.accepted_initiation = message.number
        peer.accepted_at = now
        peer.sent_initiation = None  # The peer's handshake has overwritten ours.
        peer.previous = None
        peer.next = next(self._world.serial_numbers)
        peer.handshake_sent_at = now
        response = Message("response", self.key, peer.next, initiation=message.number)
        self._transmit(peer, response._replace(preshared_key=peer.preshared_key))

    def _on_response(self, peer: Peer, datagram: Datagram, message: Message) -> None:
        if message.initiation != peer.sent_initiation:
            self._log("drops a response to an unknown initiation")
            return
        if message.preshared_key != peer.preshared_key:
            self._log("drops a response with another preshared key")
            return
        self.classical_sessions += peer.preshared_key is None
        self._on_authenticated(peer, datagram)
        peer.sent_initiation = None
        if peer.next is not None:  # An unconfirmed session is kept, but only for receiving.
            peer.current = peer.next
        self._establish(peer, message.number, is_initiator=True)
        self._send_keepalive(peer)
        self._flush(peer)

    def _on_data(self, peer: Peer, datagram: Datagram, message: Message) -> None:
        if message.number not in (peer.current, peer.next, peer.previous):
            self.unreadable += 1
            self._log("drops data of an unknown session")
            return
        self._on_authenticated(peer, datagram)
        if message.number == peer.next:
            self._establish(peer, message.number, is_initiator=False)
            self._flush(peer)
        elif message.number == self.sending_session(peer):
            self._renew(peer, REKEY_AFTER_RECEIVING_S)
        if payload := message.payload:
            if not peer.passive_keepalive_timer.is_running:
                peer.passive_keepalive_timer.start(KEEPALIVE_TIMEOUT_S)
            if any(payload.source in prefix for prefix in peer.allowed_ips):
                self._deliver(payload)

    def _establish(self, peer: Peer, session: int, *, is_initiator: bool) -> None:
        peer.previous = peer.current
        peer.current = session
        peer.next = None
        peer.is_initiator = is_initiator
        peer.established_at = self._world.now
        peer.last_handshake = self._world.wall_time
        peer.retransmit_timer.cancel()

    def _on_authenticated(self, peer: Peer, datagram: Datagram) -> None:
        peer.endpoint = datagram.source
        peer.source = datagram.destination.address
        peer.source_stale_until = -inf
        peer.rx_bytes += datagram.length
        peer.new_handshake_timer.cancel()

    def _log(self, *words: object) -> None:
        self._world.log(self._machine.name, self.name, *words)
