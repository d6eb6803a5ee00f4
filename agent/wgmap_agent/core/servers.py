"""The map servers: which there are, which is asked first, and who notifies us of what.

There are no probes. Each answered request shows that a server lives; at rest the handshake does
that WireGuard repeats every two minutes.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from ipaddress import IPv6Address
from typing import TypeAlias

from wgmap.addresses import IPNetwork, host_prefix, relay_prefix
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
from wgmap_agent.core.records import Records, is_confirmed, is_inside
from wgmap_agent.core.schedule import NEVER
from wgmap_agent.core.types import Common, Interface, Mapping, PeerEntry, ServerInfo, ServerStatus

MAX_SERVERS = 32
FAR_S = 0.01  # a server that is so much farther than twice the nearest comes behind the others
HANDSHAKE_S = 210.0  # at rest: a session ends after 180 s, and the next keepalive begins another
RESET_FIRST_S, RESET_S = 1.0, 3.0  # of a control tunnel without answers; then less often
SELDOM_S = 30.0  # whatever is repeated at rest, or without success
LIST_S = 900.0  # the list of servers is looked up again; its TTL is 1 hour
BLOCKED_S = 10.0  # without any answer: then it is a problem in ``status``
BLOCKED = "no map server answers"
UNBLOCK = (
    "log in if this network has a login page, or ask its owner to allow outgoing UDP to there;"
    " if only port 443 is open, set control_port = 443 in [agent]; wgmap-agent doctor tests that"
)
Listener: TypeAlias = Callable[..., None]
SERVER_LIST = PublicKey(bytes(KEY_BYTES))  # the list is one more mapping that we are notified of


@dataclass(slots=True, eq=False)
class Server:
    """One map server."""

    info: ServerInfo
    turn: float  # random: agents spread over the servers
    rtt: float | None = None  # seconds, smoothed
    timed: tuple[int, float] = (0, 0.0)  # the request that measures it: its nonce, and when it went
    heard: float | None = None  # its last datagram, or a new handshake
    handshake: float | None = None  # as the device has it
    asked: float = NEVER  # the oldest request that it has not answered
    unresponsive: bool = False
    resets: int = 0
    incarnation: bytes = UNKNOWN  # of its responder


class Servers:
    """All map servers, in this agent's own order of preference."""

    def __init__(self, common: Common, records: Records) -> None:
        self._common, self._records = common, records
        self._settings, self._counters, self._due = common.settings, common.counters, common.due
        # Called when a server was lost or found, and when one was found after all had been lost.
        self.changed: Listener = lambda *_: None
        self.regained: Listener = lambda _: None
        self.all: list[Server] = []
        self._due.set((self._poll,), 0.0)
        # A fleet that starts as one is not to repeat its handshakes as one.
        spread_s = common.rng.randint(0, common.settings.keepalive_s // 5)
        self._keepalive_s = common.settings.keepalive_s - spread_s
        self._use(0.0, (*common.saved.servers, *common.identity.servers))
        prefixes: dict[IPNetwork, int] = {common.identity.control_prefix: 0}
        self.list = Mapping(SERVER_LIST, (), prefixes, NEVER, None)

    def received(
        self, now: float, source: IPv6Address, data: bytes
    ) -> tuple[Server, MapReply | MapNotify] | None:
        """Return what came from the control interface, and which server sent it; None: rejected."""
        server = next((one for one in self.all if one.info.control_address == source), None)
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
            self._measure(now, server, message.nonce)
        self._heard(now, server)
        if isinstance(message, MapNotify):
            self._acknowledge(now, server, message, data)
        return server, message

    def ask(self, now: float, server: Server, request: bytes, nonce: int) -> None:
        """Send a request that this server answers alone, so its silence means something."""
        self._asked(now, server)
        if server.timed[0] != nonce:
            server.timed = (nonce, now)
        elif server.rtt is not None:
            server.timed = (nonce, NEVER)  # the reply may be to either (Karn)
        self.send(server, request)

    def send(self, server: Server, datagram: bytes, since: int | None = 0) -> None:
        """Send a message, and fill in its I field (``SyncToken``); ``since`` None: it has none."""
        if since is not None:
            known = self._common.saved.revocation
            number = NOTHING_HELD if known is None else known
            datagram = marked(datagram, SyncToken(server.incarnation, number, since))
        self._common.replies.datagrams.append((server.info.control_address, datagram))

    def _acknowledge(self, now: float, server: Server, notify: MapNotify, data: bytes) -> None:
        token = None if notify.xtr is None else SyncToken.of(notify.xtr)
        if token is not None and token.since in {OF_REGISTRATION, CLONED, TRACED}:
            return  # the answer to a request of ours
        self._counters["notification_received"] += 1
        if token is not None:
            if server.incarnation not in {UNKNOWN, token.incarnation}:
                self._counters["server_restarted"] += 1
                self.changed(now, server)
            server.incarnation = token.incarnation
            self._records.caught_up(token)
        answer, since = codec.acknowledgement(data), 0 if token else None
        self._due.set((lambda _: self.send(server, answer, since),), now)  # nobody waits for it

    def _measure(self, now: float, server: Server, nonce: int) -> None:
        """Take the round trip of the first reply to a request."""
        took, known = now - server.timed[1], server.rtt
        if server.timed[0] != nonce or took < 0:
            return
        server.timed = (nonce, NEVER)
        if server.heard is None or took > self._settings.staleness_s:
            return  # it waited for a handshake, or for the server's start
        if known is None or not known / 2 < took < 2 * known:
            server.rtt = took  # a slow server loses its turn at once
        else:
            server.rtt = known + (took - known) / 8

    def order(self, now: float) -> list[Server]:
        """Return all servers, the preferred one first."""
        far = 2 * min((one.rtt for one in self.all if one.rtt), default=0.0) + FAR_S

        def rank(one: Server) -> tuple[float, ...]:
            rtt = one.rtt or 0.0
            is_late = now - one.asked > max(self._settings.hedge_min_s, 2 * rtt)
            return one.unresponsive, one.rtt is None, is_late, rtt > far, one.turn

        return sorted(self.all, key=rank)

    def responsive(self, now: float) -> list[Server]:
        """Return the servers that owe no answer for long, the preferred one first."""
        return [one for one in self.order(now) if not one.unresponsive]

    def peers(self) -> dict[tuple[Interface, PublicKey], PeerEntry]:
        """Return the control peers as the device should have them."""
        peers = {}
        for one in self.all:
            at, key = one.info.endpoint, one.info.control_key
            relay = relay_prefix(key, self._common.identity.instance)
            prefixes = host_prefix(one.info.control_address), relay
            name = Interface.CONTROL, key
            peers[name] = PeerEntry(at, prefixes, self._keepalive_s, one.resets)
        return peers

    def on_device_dump(self, now: float, state: DeviceState, *, is_first: bool = False) -> None:
        """Take in the control device: at rest new handshakes show that servers live."""
        for server in self.all:
            peer = state.peers.get(server.info.control_key)
            if peer is not None and peer.last_handshake not in {None, server.handshake}:
                server.handshake = peer.last_handshake
                if not is_first:  # those were made by a former run
                    self._heard(now, server)
            elif server.heard is not None and now - server.heard > HANDSHAKE_S:
                self._asked(now, server)

    def _poll(self, now: float) -> None:
        self._common.effects.poll[Interface.CONTROL] = None
        self._due.set((self._poll,), now + self._common.settings.poll_s)

    def _asked(self, now: float, server: Server) -> None:
        """Note that a server owes an answer."""
        if server.asked == NEVER:
            server.asked = now
            late_s = self._settings.staleness_s + 3 * (server.rtt or 0.0)
            self._due.set((self._late, server), now + late_s)
            # It may have learnt of our key after our first initiation, which is lost then.
            reset_s = RESET_FIRST_S if server.heard is None else RESET_S
            self._due.set((self._reset, server), now + reset_s)

    def _late(self, now: float, server: Server) -> None:
        server.unresponsive = True
        self._common.is_alone = all(one.unresponsive for one in self.all)
        self._counters["server_unreachable"] += 1
        self.changed(now, server)
        self._due.set((self._blocked,), now + BLOCKED_S)

    def _blocked(self, now: float) -> None:
        if self._common.is_alone:
            where = ", ".join(str(one.info.endpoint) for one in self.all)
            self._common.problems.add(now, BLOCKED, f"{BLOCKED} at {where} (UDP)", UNBLOCK)

    def _reset(self, now: float, server: Server) -> None:
        server.resets += 1
        self._counters["handshake_resets_control"] += 1
        # Each wait is as long as all before it.
        wait = min(max(RESET_S, now - server.asked), SELDOM_S) * self._common.rng.uniform(0.9, 1.1)
        self._due.set((self._reset, server), now + wait)
        if now - max(one.asked for one in self.all) > SELDOM_S:
            # All may have moved: where the configuration says otherwise, it has every other turn.
            turns = self._common.saved.servers, self._common.identity.servers
            self._use(now, sum(turns if server.resets % 2 else turns[::-1], ()))

    def _heard(self, now: float, server: Server) -> None:
        if server.unresponsive or server.heard is None:
            self._counters["server_recovered"] += server.unresponsive
            self.changed(now)
        if self._common.is_alone:
            self.regained(now)
        self._common.problems.remove(BLOCKED)
        server.heard, server.unresponsive, self._common.is_alone = now, False, False
        self._owes_nothing(server)

    def _owes_nothing(self, server: Server) -> None:
        server.asked = NEVER
        for timer in (self._late, self._reset):
            self._due.set((timer, server), NEVER)

    def listed(self, now: float, records: tuple[Record, ...]) -> Mapping | None:
        """Take in the list of all servers, under the control prefix; None: it is something else."""
        identity = self._common.identity
        if not any(is_inside(one.eid.prefix, identity.control_prefix) for one in records):
            return None
        expires = now + LIST_S * self._common.rng.uniform(0.8, 1.0)
        servers = self._records.read(now, records, (identity.control_prefix,)).mappings
        if len(servers) < len(records):
            self._counters["server_list_rejected"] += 1
            return replace(self.list, expires=expires)  # half a list would drop the other half
        confirmed = now if is_confirmed(records) else None
        known = (*identity.servers, *(one.info for one in self.all))
        names = {one.control_key: one.name for one in known}
        infos = []
        for one in servers:
            address = IPv6Address(next(iter(one.prefixes)).network_address)
            name = names.get(one.key, str(address))
            infos.append(ServerInfo(name, one.key, one.endpoints[0], address))
        if confirmed is not None:
            is_configured = set(infos) == set(identity.servers)
            self._common.saved.servers = () if is_configured else tuple(infos)
            self._use(now, tuple(infos))
        return replace(self.list, expires=expires, confirmed=confirmed)

    def _use(self, now: float, infos: tuple[ServerInfo, ...]) -> None:
        """Make these the servers, the first of each key and address; what is known stays."""
        before, self.all, taken = {one.info.control_key: one for one in self.all}, [], set[bytes]()
        for info in infos[:MAX_SERVERS]:
            own = {info.control_key, info.control_address.packed}
            if taken.isdisjoint(own):
                new = Server(info, self._common.rng.random())
                server = before.pop(info.control_key, new)
                port = self._common.identity.control_port or info.endpoint.port
                server.info = replace(info, endpoint=info.endpoint._replace(port=port))
                self.all.append(server)
                taken |= own
        for server in before.values():
            self._owes_nothing(server)
            self.changed(now, server)
        instance = self._common.identity.instance
        relays = (relay_prefix(one.info.control_key, instance) for one in self.all)
        self._common.relays.clear()
        self._common.relays |= {one.network_address.packed[:8] for one in relays}

    def status(self, now: float) -> tuple[ServerStatus, ...]:
        """Describe all servers, by name."""
        preferred = next(iter(self.responsive(now)), None)
        return tuple(
            ServerStatus(
                name=one.info.name,
                control=str(one.info.control_address),
                rtt_ms=None if one.rtt is None else one.rtt * 1e3,
                last_response_s=None if one.heard is None else now - one.heard,
                preferred=one is preferred,
            )
            for one in sorted(self.all, key=lambda one: one.info.name)
        )
