"""One simulated agent: the messages that an agent without peers sends to one server, and when.

The agent's real core is too heavy to run 100,000 times in one process. This class has the same
timers, with the core's own constants. Each section names the module of ``wgmap_agent.core`` that it
follows; change them together.
"""

from collections.abc import Callable
from ipaddress import IPv6Network
from typing import Protocol

from bench.support.clients.members import Member
from bench.support.crowd.messages import map_register, request_for_servers
from bench.support.crowd.tunnel import REKEY_AFTER_S, Context, ControlTunnel
from wgmap.addresses import host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    LISP_PORT,
)
from wgmap.lisp.sync_token import (
    NOTHING_HELD,
    OF_REGISTRATION,
    SYNC_TOKEN_BYTES,
    UNKNOWN,
    SyncToken,
    marked,
)
from wgmap.protocol import parts
from wgmap.protocol.nat_probe import Proof
from wgmap_agent.core.control import discovery, registration, retries, servers, subscriptions
from wgmap_agent.core.nonces import SEQUENCE_BITS
from wgmap_agent.core.schedule import MAX_DOUBLINGS, NEVER, backoff
from wgmap_agent.core.settings import Settings
from wgmap_chaos.workloads import inner
from wgmap_chaos.workloads.lisp import NONCE, Probe, message_type
from wgmap_chaos.workloads.tunnel import ServerEndpoint

EIDS = IPv6Network("fd66::1:0:0/96")  # A lab's IPv4 overlay is too small for a crowd.
SETTINGS = Settings()


class Transmit(Protocol):
    """Sends a datagram to the server."""

    def __call__(self, source: bytes, datagram: bytes) -> None:
        """``source`` is the packed address from which it comes."""


class SimulatedAgent:
    """An agent with one address and no NAT. Its methods take the current time.

    Without a ``server`` it has no tunnel and sends no probes: its LISP messages come from its
    control address. ``on_registered`` is called when a change or a return is acknowledged.
    """

    def __init__(
        self,
        context: Context,
        member: Member,
        server: ServerEndpoint | None,
        transmit: Transmit,
        on_registered: Callable[["SimulatedAgent"], None],
    ) -> None:
        self.member = member
        self._timers = context.timers
        self._rng = context.rng
        self._counters = context.counters
        self._reassembly = context.reassembly
        self._server = server
        self._transmit = transmit
        self._on_registered = on_registered
        self._address = member.underlay[0]
        self._tunnel = None
        if server is not None:
            keepalive_s = SETTINGS.keepalive_s - self._rng.randint(0, SETTINGS.keepalive_s // 5)
            self._tunnel = ControlTunnel(
                context,
                member.control_key,
                server.key,
                keepalive_s,
                self._send_on_underlay,
                self._on_session,
            )
        self._idle_s = self._rng.uniform(servers.MIN_IDLE_S, servers.MAX_IDLE_S)
        self._eid = EIDS[member.number]
        self._probe = Probe(member.control_address)
        self._nonce = 0
        self._forget()

    def _forget(self) -> None:
        """Set all that an agent keeps only in its memory."""
        self._token = SyncToken(UNKNOWN, NOTHING_HELD)
        self._was_heard = False
        self._is_unresponsive = False
        self._unanswered_since = NEVER
        self._probe_retries = 0
        self._proof: Proof | None = None
        self._lookup_nonce: int | None = None
        self._lookup_started_at = 0.0
        self._lookup_retries = 0
        self._late_replies = 0
        self._is_subscribed = False
        self._registration = b""
        self._tries = 0
        self._is_awaited = False  # whether ``on_registered`` is still to be called

    @property
    def enrolment(self) -> dict[str, object]:
        """The peer for ``POST /v1/imports``."""
        peer: dict[str, object] = {
            "name": f"c{self.member.number}",
            "prefixes": [str(host_prefix(self._eid))],
            "control_key": str(self.member.control_key.public),
        }
        if self._server is None:  # Such a server answers no probes.
            peer["allowed_endpoints"] = [str(host_prefix(self._address))]
        return peer

    # ------------------------------------------------------------------- what a benchmark does

    def boot(self, now: float) -> None:
        """Start as a host does that was switched off."""
        for callback in (self._on_silence, self._reset_tunnel, self._ping, self._register):
            self._timers.cancel(callback)
        self._forget()
        if self._tunnel is not None:
            self._tunnel.reset(now)
        self._refresh(now)
        self._discover(now)

    def move(self, now: float) -> None:
        """Change to the member's other address."""
        first, second = self.member.underlay
        self._address = second if self._address == first else first
        self._discover(now)

    def spread_timers(self, now: float) -> None:
        """Bring the periodic messages to random phases, as in a fleet that has run for long."""
        self._timers.hasten(now + self._rng.uniform(0, 0.9 * SETTINGS.renew_s), self._register)
        self._timers.hasten(now + self._rng.uniform(0, self._idle_s), self._ping)
        if self._tunnel is not None:
            self._tunnel.rekey_by(now + self._rng.uniform(-SETTINGS.keepalive_s, REKEY_AFTER_S))

    def skip_outage(self, now: float) -> None:
        """Take the state that an agent has after ten minutes without a server.

        Its session has ended, its renewal is unanswered, and all waits are as long as they get.
        """
        self._is_awaited = True
        self._is_unresponsive = True
        self._is_subscribed = False
        self._unanswered_since = now - 2 * SETTINGS.renew_s
        self._tries = MAX_DOUBLINGS
        self._timers.cancel(self._ping)
        self._timers.call_at(now + self._rng.uniform(0, registration.MAX_RETRY_S), self._register)
        self._timers.call_at(now + self._rng.uniform(0, servers.SELDOM_S), self._reset_tunnel)
        if self._tunnel is not None:
            self._tunnel.expire(now)

    # ------------------------------------------------------------------------------- datagrams

    def on_datagram(self, now: float, datagram: bytes) -> None:
        """Handle a datagram from the server."""
        if self._tunnel is None:
            self._on_lisp_datagram(now, datagram)
        elif proof := self._probe.read(datagram):
            self._on_proof(now, proof)
        elif payload := inner.payload(self._tunnel.receive(now, datagram)):
            self._on_lisp_datagram(now, payload[1])

    def _on_lisp_datagram(self, now: float, datagram: bytes) -> None:
        if message := self._reassembly.add(datagram, self):
            self._on_message(now, message)

    def _on_message(self, now: float, data: bytes) -> None:
        # No record is decoded, because this process shares the cores with the server.
        self._on_heard(now)
        nonce = int.from_bytes(data[NONCE])
        if message_type(data) == codec.TYPE_MAP_REPLY:
            if nonce == self._lookup_nonce:
                self._on_list(now)
            return
        token = SyncToken.decode(data[-SYNC_TOKEN_BYTES:])
        if token.since != OF_REGISTRATION:
            self._on_notification(now, data, token)
        elif nonce == self._nonce:
            self._on_acknowledged(now)

    def _send(self, now: float, message: bytes, since: int = 0) -> None:
        self._counters["messages"] += 1
        data = marked(message, self._token._replace(since=since))
        own = self.member.control_address
        for datagram in parts.split(data):
            if self._tunnel is None or self._server is None:
                self._transmit(own.packed, datagram)
            else:
                ports = (LISP_PORT, LISP_PORT)
                self._tunnel.send(now, inner.datagram(own, self._server.control, ports, datagram))

    def _send_on_underlay(self, datagram: bytes) -> None:
        self._transmit(self._address.packed, datagram)

    # ------------------------------------------------------------------------------ servers.py

    def _ask(self, now: float, nonce: int) -> None:
        if self._unanswered_since == NEVER:
            self._unanswered_since = now
            self._timers.call_at(now + SETTINGS.staleness_s, self._on_silence)
            reset_s = servers.RESET_S if self._was_heard else servers.FIRST_CONTACT_RESET_S
            self._timers.call_at(now + reset_s, self._reset_tunnel)
        self._send(now, request_for_servers(self.member.control_address, self._eid, nonce))

    def _ping(self, now: float) -> None:
        self._ask(now, self._rng.getrandbits(SEQUENCE_BITS))

    def _on_session(self, now: float) -> None:
        if self._is_unresponsive:  # The agent sees the handshake at its next poll of the device.
            self._timers.call_at(now + self._rng.uniform(0, SETTINGS.poll_s), self._ping)

    def _on_heard(self, now: float) -> None:
        if self._is_unresponsive:
            self._timers.hasten(now + registration.RENEW_SOON_S, self._register)
        if self._is_unresponsive or not self._was_heard:
            self._on_servers_changed(now)
        self._was_heard = True
        self._is_unresponsive = False
        self._unanswered_since = NEVER
        self._timers.cancel(self._on_silence)
        self._timers.cancel(self._reset_tunnel)
        self._timers.call_at(now + self._idle_s, self._ping)

    def _on_silence(self, now: float) -> None:
        self._is_unresponsive = True
        self._is_subscribed = False
        self._on_servers_changed(now)

    def _reset_tunnel(self, now: float) -> None:
        silence_s = now - self._unanswered_since
        self._timers.call_at(now + servers.reset_wait_s(silence_s, self._rng), self._reset_tunnel)
        if self._tunnel is None:
            self._on_session(now)  # It stands for the handshake that would follow.
        else:
            self._tunnel.reset(now)

    def _on_notification(self, now: float, data: bytes, token: SyncToken) -> None:
        if self._token.incarnation not in {UNKNOWN, token.incarnation}:
            self._is_subscribed = False
            self._on_servers_changed(now)
        self._token = SyncToken(token.incarnation, token.number)
        self._send(now, codec.acknowledgement(data))

    def _on_servers_changed(self, now: float) -> None:
        self._probe_retries = 0
        self._timers.hasten(now + discovery.FIRST_RETRY_S, self._send_probe)
        if not self._is_subscribed:
            delay_s = self._rng.uniform(0, subscriptions.URGENT_SPREAD_S)
            self._timers.hasten(now + delay_s, self._refresh)

    # ------------------------------------- subscriptions.py and lookups.py: the list of servers

    def _refresh(self, now: float) -> None:
        self._timers.call_at(now + subscriptions.RETRY_S, self._refresh)
        if not self._is_unresponsive and self._lookup_nonce is None:
            self._lookup_nonce = self._rng.getrandbits(SEQUENCE_BITS)
            self._lookup_started_at = now
            self._lookup_retries = 0
            self._look_up(now)

    def _look_up(self, now: float) -> None:
        if self._lookup_nonce is None or now - self._lookup_started_at >= SETTINGS.lookup_timeout_s:
            self._lookup_nonce = None
            return
        self._ask(now, self._lookup_nonce)
        max_s = retries.MAX_BACKOFF_FACTOR * SETTINGS.lookup_retry_s
        wait_s = backoff(SETTINGS.lookup_retry_s, max_s, self._lookup_retries, self._rng)
        self._lookup_retries += 1
        self._timers.call_at(now + wait_s, self._look_up)

    def _on_list(self, now: float) -> None:
        self._lookup_nonce = None
        self._timers.cancel(self._look_up)
        self._is_subscribed = now - self._lookup_started_at <= SETTINGS.staleness_s
        if self._is_subscribed:
            self._late_replies = 0
            wait_s = servers.LIST_REFRESH_S * self._rng.uniform(0.8, 1.0)
        else:
            first_s = subscriptions.UNCONFIRMED_RETRY_S
            wait_s = backoff(first_s, subscriptions.RETRY_S, self._late_replies, self._rng)
            self._late_replies += 1
        self._timers.call_at(now + wait_s, self._refresh)

    # ---------------------------------------------------------------------------- discovery.py

    def _discover(self, now: float) -> None:
        self._is_awaited = True
        self._proof = None
        self._probe_retries = 0
        if self._server is None:
            self._change(now)
            return
        self._send_probe(now)
        self._timers.call_at(now + discovery.DISCOVERY_TIMEOUT_S, self._change)

    def _send_probe(self, now: float) -> None:
        assert self._server is not None, "an agent without a tunnel sends no probes"
        self._send_on_underlay(self._probe.encode(self._server.key))
        wait_s = backoff(discovery.FIRST_RETRY_S, servers.SELDOM_S, self._probe_retries, self._rng)
        self._probe_retries += 1
        self._timers.call_at(now + wait_s, self._send_probe)

    def _on_proof(self, now: float, proof: Proof) -> None:
        if self._proof is None and proof.endpoint.address == self._address:
            self._proof = proof
            self._timers.cancel(self._send_probe)
            self._change(now)

    # ------------------------------------------------------------------------- registration.py

    def _change(self, now: float) -> None:
        """Register with the next nonce, without the agent's pause for its own devices."""
        self._timers.cancel(self._change)
        self._nonce += 1
        self._tries = 0
        self._registration = map_register(self._eid, self._address, self._nonce, self._proof)
        self._register(now)

    def _register(self, now: float) -> None:
        self._send(now, self._registration, OF_REGISTRATION)
        wait_s = registration.HEDGE_S
        if self._tries:
            wait_s = registration.retry_wait_s(self._tries - 1, self._rng)
        self._tries += 1
        self._timers.call_at(now + wait_s, self._register)

    def _on_acknowledged(self, now: float) -> None:
        self._tries = 0
        wait_s = SETTINGS.renew_s * self._rng.uniform(0.8, 1.0)
        self._timers.call_at(now + wait_s, self._register)
        if self._is_awaited and (self._proof or self._server is None):
            self._is_awaited = False
            # A renewal has no proof.
            self._registration = map_register(self._eid, self._address, self._nonce, None)
            self._on_registered(self)
