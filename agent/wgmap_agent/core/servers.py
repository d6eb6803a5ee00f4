"""The map servers: which exist, which are alive, and which one is asked first.

There are no heartbeats. Each answer shows that a server is alive, and an idle agent relies on the
handshake that WireGuard repeats every two minutes. A server that owes an answer for long becomes
*unresponsive*, and its control tunnel is reset with backoff until it is heard again.

A server may have several endpoints, usually one in each address family. Its control tunnel starts
with the first one in a family that the host has. It changes to another one when that answers probes
(``discovery``) and the current one does not.
"""

from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address

from wgmap.addresses import MAX_OTHER_ENDPOINTS, Endpoint, IPNetwork, host_prefix, relay_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import CodecError, MapNotify, MapReply, Record
from wgmap.lisp.sync_token import (
    CLONED,
    NOTHING_HELD,
    OF_REGISTRATION,
    TRACED,
    UNKNOWN,
    SyncToken,
    marked,
)
from wgmap.wg.device import DeviceState
from wgmap.wg.keys import KEY_BYTES, PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.events import CoreEvent, Reconnected
from wgmap_agent.core.packet import is_unicast
from wgmap_agent.core.prefixes import is_inside
from wgmap_agent.core.records import RecordReader, is_confirmed
from wgmap_agent.core.schedule import NEVER
from wgmap_agent.core.types import (
    Attachment,
    Identity,
    Interface,
    Mapping,
    PeerEntry,
    Saved,
    ServerInfo,
    ServerStatus,
)

MAX_SERVERS = 32
FAR_MARGIN_S = 0.01  # A server is far if its round trip exceeds twice the shortest by this much.
RTT_GAIN = 1 / 8  # of the smoothed round trip (RFC 6298, section 2)
# The longest silence of an idle tunnel: a session lasts 180 s, and a keepalive starts the next.
MAX_IDLE_SILENCE_S = 210.0
# From an unanswered request to the first reset of the tunnel. A server that has never been heard
# may have learned our key only after our first initiation, which was then lost.
FIRST_CONTACT_RESET_S = 1.0
RESET_S = 3.0
ENDPOINT_GRACE_S = 0.3  # how much later than another endpoint the current one may answer a probe
SELDOM_S = 30.0  # the interval of anything that is repeated while idle, or without success
LIST_REFRESH_S = 900.0  # between two lookups of the list of servers, whose TTL is an hour
BLOCKED_AFTER_S = 10.0  # without any answer; then ``status`` shows a problem
BLOCKED = "no map server answers"
BLOCKED_FIX = (
    "log in if this network has a login page, or ask its owner to allow outgoing UDP to there;"
    " if only port 443 is open, set control_port = 443 in [agent]; wgmap-agent doctor tests that"
)
SERVER_LIST = PublicKey(bytes(KEY_BYTES))  # The list is one more mapping that we subscribe to.


@dataclass(slots=True, eq=False)
class Server:
    """One map server, and what this agent has measured of it. Times are in seconds."""

    info: ServerInfo
    endpoint: Endpoint  # of its control tunnel
    tiebreak: float  # random, so that agents spread over equally good servers
    rtt: float | None = None  # smoothed
    timed_nonce: int = 0  # of the request that measures the round trip
    timed_since: float = 0.0  # when that was sent; NEVER: its reply measures nothing
    heard_at: float | None = None  # its last datagram, or its last new handshake
    last_handshake: float | None = None  # as the device reports it
    unanswered_since: float = NEVER  # when its oldest unanswered request was sent
    unresponsive: bool = False
    resets: int = 0  # of its control tunnel
    incarnation: bytes = UNKNOWN  # of its responder
    # Its endpoints that have answered a probe since the last move or reset.
    answering: set[Endpoint] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class ServersChanged(CoreEvent):
    """A map server or an endpoint became available, or ``lost`` has forgotten our subscriptions."""

    lost: Server | None = None


@dataclass(frozen=True, slots=True)
class ServerSilent(CoreEvent):
    """The control tunnel to a server with several endpoints gets no answers."""

    server: Server


class Servers:
    """All map servers, and the messages to and from them.

    Attributes:
        all: The servers, in the order of their list.
        is_alone: Whether all of them are unresponsive.
        list: The mapping that stands for the list of servers in ``Subscriptions``.
    """

    def __init__(
        self,
        context: Context,
        identity: Identity,
        saved: Saved,
        attachment: Attachment,
        records: RecordReader,
    ) -> None:
        self._context = context
        self._identity = identity
        self._saved = saved
        self._attachment = attachment
        self._records = records
        self._settings = context.settings
        self._counters = context.counters
        self._timers = context.timers
        self.is_alone = False
        self.all: list[Server] = []
        self._timers.call_at(0.0, self._poll_device)
        # A fleet that starts at one moment must not repeat its handshakes at one moment.
        jitter_s = context.rng.randint(0, context.settings.keepalive_s // 5)
        self._keepalive_s = context.settings.keepalive_s - jitter_s
        self._replace_servers((*saved.servers, *identity.servers))
        prefixes: dict[IPNetwork, int] = {identity.control_prefix: 0}
        self.list = Mapping(SERVER_LIST, (), prefixes, NEVER, None)

    # -------------------------------------------------------------------------------- messages

    def received(
        self, now: float, source: IPv6Address, data: bytes
    ) -> tuple[Server, MapReply | MapNotify] | None:
        """Decode a datagram from the control interface, and acknowledge it if it is a notification.

        Returns the sender and the message, or None if the datagram is rejected.
        """
        server = next((known for known in self.all if known.info.control_address == source), None)
        if server is None:
            self._counters["datagram_unknown_source"] += 1
            return None
        try:
            message = codec.decode(data)
        except CodecError:
            self._counters["datagram_malformed"] += 1
            return None
        if not isinstance(message, MapReply | MapNotify):
            self._counters["datagram_unexpected_type"] += 1
            return None
        if isinstance(message, MapReply):
            self._measure_rtt(now, server, message.nonce)
        self._on_heard(now, server)
        if isinstance(message, MapNotify):
            self._acknowledge(now, server, message, data)
        return server, message

    def ask(self, now: float, server: Server, request: bytes, nonce: int) -> None:
        """Send a request that the server answers without the others, so silence is its fault."""
        self._expect_answer(now, server)
        if server.timed_nonce != nonce:
            server.timed_nonce = nonce
            server.timed_since = now
        elif server.rtt is not None:
            server.timed_since = NEVER  # The reply may be to either copy (Karn's algorithm).
        self.send(server, request)

    def send(self, server: Server, datagram: bytes, since: int | None = 0) -> None:
        """Send a message, after filling in its ``SyncToken``. ``since`` is None if it has none."""
        if since is not None:
            revocation = self._saved.revocation
            number = NOTHING_HELD if revocation is None else revocation
            datagram = marked(datagram, SyncToken(server.incarnation, number, since))
        self._context.replies.datagrams.append((server.info.control_address, datagram))

    def _acknowledge(self, now: float, server: Server, notify: MapNotify, data: bytes) -> None:
        token = None if notify.xtr is None else SyncToken.of(notify.xtr)
        if token is not None and token.since in {OF_REGISTRATION, CLONED, TRACED}:
            return  # It answers a message of ours.
        self._counters["notification_received"] += 1
        if token is not None:
            if server.incarnation not in {UNKNOWN, token.incarnation}:
                self._counters["server_restarted"] += 1
                self._context.events.append(ServersChanged(lost=server))
            server.incarnation = token.incarnation
            self._records.on_sync_token(token)
        ack = codec.acknowledgement(data)
        since = 0 if token else None
        # A timer sends it after the packets that this notification releases.
        self._timers.call_at(now, lambda _: self.send(server, ack, since))

    # ------------------------------------------------------------------------------ preference

    def order(self, now: float) -> list[Server]:
        """Return all servers, the preferred one first."""
        shortest_rtt = min((server.rtt for server in self.all if server.rtt), default=0.0)
        far_s = 2 * shortest_rtt + FAR_MARGIN_S

        def rank(server: Server) -> tuple[float, ...]:
            rtt = server.rtt or 0.0
            is_late = now - server.unanswered_since > max(self._settings.hedge_min_s, 2 * rtt)
            return server.unresponsive, server.rtt is None, is_late, rtt > far_s, server.tiebreak

        return sorted(self.all, key=rank)

    def responsive(self, now: float) -> list[Server]:
        """Return the servers that are not unresponsive, the preferred one first."""
        return [server for server in self.order(now) if not server.unresponsive]

    def status(self, now: float) -> tuple[ServerStatus, ...]:
        """Describe all servers, in the order of their names."""
        preferred = next(iter(self.responsive(now)), None)
        return tuple(
            ServerStatus(
                name=server.info.name,
                control=str(server.info.control_address),
                rtt_ms=None if server.rtt is None else server.rtt * 1e3,
                last_response_s=None if server.heard_at is None else now - server.heard_at,
                preferred=server is preferred,
            )
            for server in sorted(self.all, key=lambda server: server.info.name)
        )

    def _measure_rtt(self, now: float, server: Server, nonce: int) -> None:
        """Update a server's round trip from the first reply to the timed request."""
        sample = now - server.timed_since
        if server.timed_nonce != nonce or sample < 0:
            return
        server.timed_since = NEVER
        if server.heard_at is None or sample > self._settings.staleness_s:
            return  # The request has waited for a handshake, or for the server's start.
        if server.rtt is None or not server.rtt / 2 < sample < 2 * server.rtt:
            server.rtt = sample  # A server that has become slow loses its preference at once.
        else:
            server.rtt += RTT_GAIN * (sample - server.rtt)

    # -------------------------------------------------------------------------------- liveness

    def on_device_dump(self, now: float, state: DeviceState, *, is_first: bool = False) -> None:
        """Handle a dump of the control device, in which a new handshake shows a live server.

        The handshakes in the first dump prove nothing, because an earlier run has made them.
        """
        for server in self.all:
            peer = state.peers.get(server.info.control_key)
            if peer is not None and peer.last_handshake not in {None, server.last_handshake}:
                server.last_handshake = peer.last_handshake
                if not is_first:
                    self._on_heard(now, server)
            elif server.heard_at is not None and now - server.heard_at > MAX_IDLE_SILENCE_S:
                self._expect_answer(now, server)

    def _poll_device(self, now: float) -> None:
        self._context.effects.poll[Interface.CONTROL] = None
        self._timers.call_at(now + self._settings.poll_s, self._poll_device)

    def _expect_answer(self, now: float, server: Server) -> None:
        if server.unanswered_since != NEVER:
            return
        server.unanswered_since = now
        timeout_s = self._settings.staleness_s + 3 * (server.rtt or 0.0)
        self._timers.call_at(now + timeout_s, self._on_answer_timeout, server)
        reset_s = FIRST_CONTACT_RESET_S if server.heard_at is None else RESET_S
        self._timers.call_at(now + reset_s, self._reset_tunnel, server)

    def _expect_nothing(self, server: Server) -> None:
        server.unanswered_since = NEVER
        self._timers.cancel(self._on_answer_timeout, server)
        self._timers.cancel(self._reset_tunnel, server)

    def _on_heard(self, now: float, server: Server) -> None:
        if server.unresponsive or server.heard_at is None:
            self._counters["server_recovered"] += server.unresponsive
            self._context.events.append(ServersChanged())
        if self.is_alone:
            self._context.events.append(Reconnected())
        self._context.problems.remove(BLOCKED)
        server.heard_at = now
        server.unresponsive = False
        self.is_alone = False
        self._expect_nothing(server)

    def _on_answer_timeout(self, now: float, server: Server) -> None:
        server.unresponsive = True
        self.is_alone = all(other.unresponsive for other in self.all)
        self._counters["server_unreachable"] += 1
        self._context.events.append(ServersChanged(lost=server))
        self._timers.call_at(now + BLOCKED_AFTER_S, self._report_if_blocked)

    def _report_if_blocked(self, now: float) -> None:
        if self.is_alone:
            endpoints = ", ".join(str(server.endpoint) for server in self.all)
            problem = f"{BLOCKED} at {endpoints} (UDP)"
            self._context.problems.add(now, BLOCKED, problem, BLOCKED_FIX)

    # ------------------------------------------------------------------------- control tunnels

    def peers(self) -> dict[tuple[Interface, PublicKey], PeerEntry]:
        """Return the WireGuard peers that the control device should have."""
        peers = {}
        for server in self.all:
            key = server.info.control_key
            relay = relay_prefix(key, self._identity.instance)
            allowed_ips = host_prefix(server.info.control_address), relay
            entry = PeerEntry(server.endpoint, allowed_ips, self._keepalive_s, server.resets)
            peers[Interface.CONTROL, key] = entry
        return peers

    def on_move(self) -> None:
        """Forget which endpoints have answered, and leave those in a family that the host lacks."""
        for server in self.all:
            server.answering.clear()
            self._timers.cancel(self._leave_silent_endpoint, server)
            self._choose_endpoint(server)

    def on_probe_answered(self, now: float, server: Server, endpoint: Endpoint) -> None:
        """Record that one of a server's endpoints works."""
        server.answering.add(endpoint)
        is_waiting = self._timers.is_set(self._leave_silent_endpoint, server)
        if server.endpoint not in server.answering and not is_waiting:
            self._timers.call_at(now + ENDPOINT_GRACE_S, self._leave_silent_endpoint, server)

    def _leave_silent_endpoint(self, _: float, server: Server) -> None:
        working = [endpoint for endpoint in server.info.endpoints if endpoint in server.answering]
        if working and server.endpoint not in working:
            server.endpoint = working[0]
            self._context.effects.wake.append((Interface.CONTROL, server.info.control_key))

    def _choose_endpoint(self, server: Server) -> None:
        """Keep a server's endpoint if it is still possible, or else take the first that is."""
        families = {address.version for address in self._attachment.underlay}
        endpoints = server.info.endpoints
        possible = [endpoint for endpoint in endpoints if endpoint.address.version in families]
        candidates = possible or endpoints
        if server.endpoint not in candidates:
            server.endpoint = candidates[0]

    def _reset_tunnel(self, now: float, server: Server) -> None:
        """Start a new handshake with a silent server, and repeat that with backoff."""
        server.resets += 1
        self._counters["handshake_resets_control"] += 1
        silence_s = now - server.unanswered_since  # Each wait is as long as all before it.
        wait_s = min(max(RESET_S, silence_s), SELDOM_S) * self._context.rng.uniform(0.9, 1.1)
        self._timers.call_at(now + wait_s, self._reset_tunnel, server)
        if server.info.other_endpoints:
            server.answering.clear()
            self._context.events.append(ServerSilent(server))
        if now - max(other.unanswered_since for other in self.all) > SELDOM_S:
            # All servers may have moved, so the learned and the configured ones take turns.
            learned = self._saved.servers
            configured = self._identity.servers
            is_turn_of_learned = server.resets % 2 == 1
            self._replace_servers(
                learned + configured if is_turn_of_learned else configured + learned
            )

    # --------------------------------------------------------------------- the list of servers

    def listed(self, now: float, records: tuple[Record, ...]) -> Mapping | None:
        """Apply the list of servers, and return the mapping that stands for it.

        Returns None if the records are about something else. Only an authoritative list is applied.
        """
        identity = self._identity
        if not any(is_inside(record.eid.prefix, identity.control_prefix) for record in records):
            return None
        expires = now + LIST_REFRESH_S * self._context.rng.uniform(0.8, 1.0)
        mappings = self._records.read(now, records, (identity.control_prefix,)).mappings
        if len(mappings) < len(records):  # A part of the list would drop the other servers.
            self._counters["server_list_rejected"] += 1
            return replace(self.list, expires=expires)
        if not is_confirmed(records):
            return replace(self.list, expires=expires)
        infos = tuple(map(self._read_server, mappings, records))
        self._saved.servers = () if set(infos) == set(identity.servers) else infos
        if not {server.info for server in self.all}.issuperset(map(self._with_port, infos)):
            self._context.events.append(ServersChanged())
        self._replace_servers(infos)
        return replace(self.list, expires=expires, confirmed=now)

    def _read_server(self, mapping: Mapping, record: Record) -> ServerInfo:
        """Return the server in a valid record. The list has no names, so known ones are kept."""
        known = (*self._identity.servers, *(server.info for server in self.all))
        names = {info.control_key: info.name for info in known}
        address = IPv6Address(record.eid.prefix.network_address)
        # The mapping has only the families that the host has now, and the next network may differ.
        first, *others = (
            Endpoint(locator.address, locator.port)
            for locator in record.locators
            if is_unicast(locator.address)
        )
        name = names.get(mapping.key, str(address))
        return ServerInfo(name, mapping.key, first, address, tuple(others[:MAX_OTHER_ENDPOINTS]))

    def _with_port(self, info: ServerInfo) -> ServerInfo:
        """Return a server with the configured ``control_port``, if any, in all its endpoints."""
        port = self._identity.control_port
        if port is None:
            return info
        first, *others = (Endpoint(endpoint.address, port) for endpoint in info.endpoints)
        return replace(info, endpoint=first, other_endpoints=tuple(others))

    def _replace_servers(self, infos: tuple[ServerInfo, ...]) -> None:
        """Use these servers, and keep what was measured of those that stay.

        Of several with the same key or control address, the first one counts.
        """
        previous = {server.info.control_key: server for server in self.all}
        self.all = []
        taken = set[bytes]()
        for info in map(self._with_port, infos[:MAX_SERVERS]):
            identifiers = {info.control_key, info.control_address.packed}
            if not taken.isdisjoint(identifiers):
                continue
            taken |= identifiers
            new_server = Server(info, info.endpoint, self._context.rng.random())
            server = previous.pop(info.control_key, new_server)
            server.info = info
            self._choose_endpoint(server)
            self.all.append(server)
        for removed in previous.values():
            self._expect_nothing(removed)
            self._context.events.append(ServersChanged(lost=removed))
        self._attachment.relays.clear()
        for server in self.all:
            relay = relay_prefix(server.info.control_key, self._identity.instance)
            self._attachment.relays.add(relay.network_address.packed[:8])
