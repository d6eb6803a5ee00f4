"""NAT discovery: learns this host's public endpoints by probing the map servers, like STUN.

Nothing is inferred from an address range. After a move, the agent sends a probe from each of its
addresses to each server's endpoints in that family (``wgmap.protocol.nat_probe``). An answer names
the endpoint that the server saw, which differs from the host's own one behind a NAT. It also
carries a cookie, without which that server would not register the endpoint.

Each address is in one of three states:

==========  ===================================  ==========================================
state       meaning                              its timer
==========  ===================================  ==========================================
PROBING     an answer is awaited                 probes all servers again, with backoff
STABLE      no NAT is on the way                 is not set
TRANSLATED  a NAT is on the way, and may forget  sends a quiet probe, or goes to PROBING
==========  ===================================  ==========================================

A *quiet* probe names the public endpoint, and is answered only if it arrives from another one. It
goes to a *witness*: a server that has seen that endpoint. Its silence may also mean that the probe
is lost, the witness dead or the link down, and three rules make up for that:

- The witnesses take turns, and only those that answer in their control tunnels.
- When a peer's data pauses, as it does if the NAT restarts, quiet probes are sent at once and then
  with backoff. So a router that takes 10 s to redial is noticed by the one after about 15 s.
- About IDLE_INTERVAL_S after an answer, or without such a witness, PROBING demands an answer.

A NAT with endpoint-dependent mapping (RFC 4787, section 4.1) shows each server another port. So
an address's endpoint changes only if a server sees something else than it saw before, and that
server is the first to answer while PROBING, or had seen the current endpoint.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.protocol import nat_probe
from wgmap.protocol.nat_probe import Proof
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.records import UNUSABLE
from wgmap_agent.core.control.servers import SELDOM_S, Server, Servers
from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.types import Attachment, Identity, OutgoingProbe

FIRST_RETRY_S = 0.1
DISCOVERY_TIMEOUT_S = 0.3  # Then the host is registered without the addresses that got no answer.
COOKIE_LIFETIME_S = 50.0  # Servers accept a cookie for at least 60 s.
# The interval of probes that are hardly needed: behind a NAT that keeps the port, and so would
# choose the same one again, and from an address that gets no answer while another one does.
IDLE_INTERVAL_S = 300.0
FIRST_QUIET_REPEAT_S = 1.0  # Most pauses are harmless, and each of them causes the repeats.
DEFAULT_WEIGHT = 100


class AddressState(Enum):
    """The state of NAT discovery for one of the host's underlay addresses."""

    PROBING = auto()
    STABLE = auto()
    TRANSLATED = auto()


class Observation(NamedTuple):
    """A map server's last answer to a NAT probe from one of our addresses."""

    proof: Proof
    received_at: float


@dataclass(slots=True, eq=False)
class OwnAddress:
    """One of the host's underlay addresses, and the servers' observations of it."""

    address: IPAddress
    state: AddressState = AddressState.PROBING
    retries: int = 0
    probing_since: float = NEVER  # the start of the unanswered probes
    paused_until: float = -NEVER  # Until then it sends no probes, unless no server is heard.
    quiet_until: float = -NEVER  # Until then its probes in TRANSLATED are quiet.
    quiet_probes: int = 0  # since the last answer or pause of data; selects the next witness
    data_paused_at: float | None = None  # the last pause of a peer's data since the last answer
    endpoint: Endpoint | None = None  # the public one; None until a server has answered
    observations: dict[Server, Observation] = field(default_factory=dict)


class ProbePath(NamedTuple):
    """The path of a NAT probe: from one of our addresses to one endpoint of a map server."""

    source: OwnAddress
    server: Server
    destination: Endpoint


@dataclass(frozen=True, slots=True)
class EndpointsDiscovered(CoreEvent):
    """Event: NAT discovery after an address change has ended, or a public endpoint has changed."""


class Discovery:
    """Sends NAT probes to the map servers, and stores our public endpoints and their cookies."""

    def __init__(
        self, context: Context, identity: Identity, attachment: Attachment, servers: Servers
    ) -> None:
        self._context = context
        self._identity = identity
        self._attachment = attachment
        self._servers = servers
        self._timers = context.timers
        self._addresses: dict[IPAddress, OwnAddress] = {}  # the best first
        # Unanswered probes, also quiet ones. A retry has the same nonce, since on a slow link the
        # first answer arrives after it.
        self._salts: dict[ProbePath, bytes] = {}
        self._paths_by_nonce: dict[bytes, ProbePath] = {}
        self._moved_at = -NEVER
        self._is_starting = True

    @property
    def is_discovering(self) -> bool:
        """Whether NAT discovery is still running after a start or an address change."""
        return self._timers.is_set(self._finish)

    def endpoints(self) -> dict[IPAddress, Endpoint]:
        """Return the public endpoint of each own address that has one, the best first.

        An address is left out if it is translated to another own address, or by the same NAT as a
        better one. It offers no further path then: the bridge of a container is an example.
        """
        endpoints: dict[IPAddress, Endpoint] = {}
        taken = set(self._addresses)
        for address, own in self._addresses.items():
            if own.endpoint is None:
                continue
            if own.endpoint.address == address or own.endpoint.address not in taken:
                endpoints[address] = own.endpoint
                taken.add(own.endpoint.address)
        return endpoints

    def proof(self, now: float, address: IPAddress, server: Server) -> Proof | None:
        """Return a server's unexpired cookie for one of our addresses, or None.

        The cookie proves that the server has seen the address's public endpoint in a NAT probe.
        """
        own = self._addresses.get(address)
        observation = own.observations.get(server) if own else None
        if observation is None or now - observation.received_at > COOKIE_LIFETIME_S:
            return None
        return observation.proof

    def silent(self, since: float) -> tuple[IPAddress, ...]:
        """Return our addresses whose NAT probes have been unanswered since the given time.

        An address that has no public endpoint is left out if another address has one.
        """
        return tuple(
            own.address
            for own in self._addresses.values()
            if max(own.probing_since, own.paused_until) <= since and not self._is_spare(own)
        )

    def _is_spare(self, own: OwnAddress) -> bool:
        return own.endpoint is None and bool(self.endpoints())

    # ---------------------------------------------------------------------------------- events

    def on_move(self, now: float) -> None:
        """Send NAT probes from all underlay addresses, at startup and after they have changed.

        An address that the host still has keeps its endpoint until an answer says otherwise.
        """
        previous = self._addresses
        for own in previous.values():
            self._timers.cancel(self._on_timer, own)
            own.probing_since = NEVER
            own.paused_until = -NEVER
        ranked = rank_addresses(self._attachment.underlay, self._identity.ranks)
        self._addresses = {
            address: previous.get(address) or OwnAddress(address) for address, _, _ in ranked
        }
        self._salts.clear()
        self._paths_by_nonce.clear()
        self._moved_at = now
        self._update_attachment()
        self._servers.on_move()
        for own in self._addresses.values():
            self._start_probing(now, own, self._servers.all)
        self._timers.call_at(now + DISCOVERY_TIMEOUT_S, self._finish)
        if not self._salts:  # No server has an endpoint in a family of ours.
            self._finish(now)

    def on_answer(self, now: float, data: bytes) -> None:
        """Handle a map server's answer to a NAT probe, and record the public endpoint in it."""
        nonce = nat_probe.nonce_of(data)
        reflection = nat_probe.read(data, nonce)
        if reflection is None or nonce not in self._paths_by_nonce:
            self._context.counters["early_rejected"] += 1
            return
        path = self._paths_by_nonce.pop(nonce)
        proof = Proof(reflection.endpoint, self._salts.pop(path), reflection.cookie)
        self._servers.on_probe_answered(now, path.server, path.destination)
        own = path.source
        previous = own.observations.get(path.server)
        own.observations[path.server] = Observation(proof, now)
        was_witness = previous is not None and previous.proof.endpoint == own.endpoint
        if own.state is not AddressState.PROBING and not (
            was_witness and proof.endpoint != own.endpoint
        ):
            return
        is_new = own.endpoint is None
        is_unchanged = previous is not None and previous.proof.endpoint == proof.endpoint
        if not is_unchanged and proof.endpoint != own.endpoint:
            self._change_endpoint(now, own, path.server)
        self._stop_probing(now, own)
        if self.is_discovering:
            self._finish_when_ready(now, is_new=is_new)

    def on_registered(self, stored: Collection[Endpoint]) -> None:
        """Where map servers saw different public endpoints, adopt the one that was registered."""
        for own in self._addresses.values():
            seen = (observation.proof.endpoint for observation in own.observations.values())
            if own.endpoint not in stored:
                own.endpoint = next(
                    (endpoint for endpoint in seen if endpoint in stored), own.endpoint
                )
        self._update_attachment()

    def on_peer_silent(self, now: float) -> None:
        """Recheck our NAT binding after a peer went silent: the NAT may have a new address."""
        if self._attachment.outside is not None or not self.endpoints():
            self._timers.call_at(now, self._check_nat)  # once for all tunnels of an interface dump

    def on_data_paused(self, now: float) -> None:
        """Send the next probes now, because a peer's data has stopped: the NAT may have changed."""
        for own in self._addresses.values():
            if own.state is not AddressState.STABLE:
                own.data_paused_at = now
                own.quiet_probes = 0
                self._timers.call_at(now, self._on_timer, own)

    def on_servers_changed(self, now: float) -> None:
        """Repeat unanswered NAT probes soon, because a server or its endpoint may be new."""
        for own in self._addresses.values():
            if own.state is AddressState.PROBING:
                own.retries = 0
                self._timers.hasten(now + FIRST_RETRY_S, self._on_timer, own)

    def on_server_silent(self, now: float, server: Server) -> None:
        """Probe a server whose control tunnel is silent, to see which of its endpoints answer."""
        for own in self._addresses.values():
            self._send_probes(now, own, [server])

    def renew_cookies(self, now: float) -> None:
        """Get fresh cookies: probe all servers from the addresses that have a public endpoint."""
        for own in self._addresses.values():
            if own.endpoint is not None:
                self._start_probing(now, own, self._servers.all)

    def rediscover(self, now: float, rejected: Collection[Endpoint]) -> None:
        """Forget public endpoints that a server has rejected, so that they are discovered anew."""
        for own in self._addresses.values():
            if own.endpoint in rejected:
                own.endpoint = None
                own.observations.clear()
                self._start_probing(now, own, self._servers.all)

    def retry(self, now: float, address: IPAddress) -> None:
        """Repeat the unanswered NAT probes from an own address now, despite their backoff."""
        own = self._addresses.get(address)
        if own is not None and own.state is AddressState.PROBING:
            self._start_probing(now, own, self._servers.all)

    def pause(self, now: float, address: IPAddress) -> None:
        """Send no probes from an own address until the NAT's entries for them have timed out."""
        self._addresses[address].paused_until = now + IDLE_INTERVAL_S

    # ----------------------------------------------------------------------------- one address

    def _start_probing(self, now: float, own: OwnAddress, servers: Iterable[Server]) -> None:
        own.state = AddressState.PROBING
        own.retries = 0
        own.probing_since = min(own.probing_since, now)
        self._send_probes(now, own, servers)
        self._timers.call_at(now + FIRST_RETRY_S, self._on_timer, own)

    def _stop_probing(self, now: float, own: OwnAddress) -> None:
        assert own.endpoint is not None, "a server has answered"
        own.probing_since = NEVER
        own.paused_until = -NEVER
        keeps_port = own.endpoint.port == self._identity.data_port
        is_direct = own.endpoint.address == own.address and keeps_port
        is_detour = own.address not in self.endpoints() and own.endpoint.address in self._addresses
        if is_direct or is_detour:
            own.state = AddressState.STABLE
            self._timers.cancel(self._on_timer, own)
            return
        own.state = AddressState.TRANSLATED
        own.quiet_until = now + IDLE_INTERVAL_S * self._context.rng.uniform(0.8, 1.0)
        own.quiet_probes = 0
        own.data_paused_at = None
        self._schedule_probe(now, own)

    def _schedule_probe(self, now: float, own: OwnAddress) -> None:
        """Set the timer of an address in TRANSLATED."""
        assert own.endpoint is not None, "a server has answered"
        jitter = self._context.rng.uniform(0.8, 1.0)
        if own.endpoint.port == self._identity.data_port:
            due_at = own.quiet_until
        else:
            due_at = now + jitter * (self._context.settings.keepalive_s or NEVER)
        if own.data_paused_at is not None:
            backoff_s = min(FIRST_QUIET_REPEAT_S + now - own.data_paused_at, SELDOM_S)
            due_at = min(due_at, now + jitter * backoff_s)
        self._timers.call_at(due_at, self._on_timer, own)

    def _on_timer(self, now: float, own: OwnAddress) -> None:
        if own.state is AddressState.TRANSLATED:
            self._probe_translated(now, own)
            return
        own.retries += 1
        self._send_probes(now, own, self._servers.all)
        max_wait_s = IDLE_INTERVAL_S if self._is_spare(own) else SELDOM_S
        wait_s = backoff(FIRST_RETRY_S, max_wait_s, own.retries, self._context.rng)
        self._timers.call_at(now + wait_s, self._on_timer, own)

    def _probe_translated(self, now: float, own: OwnAddress) -> None:
        """Send a quiet probe to the next witness, unless it is time to demand an answer."""
        witnesses = [server for server in self._witnesses(now, own) if not server.unresponsive]
        if now >= own.quiet_until or not witnesses:
            self._ask_witness(now, own)
            return
        witness = witnesses[own.quiet_probes % len(witnesses)]
        own.quiet_probes += 1
        self._send_probes(now, own, [witness], expected=own.endpoint)
        self._schedule_probe(now, own)

    def _ask_witness(self, now: float, own: OwnAddress) -> None:
        """Go to PROBING, and begin with the best witness, or with all servers if there is none."""
        self._start_probing(now, own, self._witnesses(now, own)[:1] or self._servers.all)

    def _witnesses(self, now: float, own: OwnAddress) -> list[Server]:
        """Return the servers that observed an address's public endpoint, the best first."""
        seen = {server: last.proof.endpoint for server, last in own.observations.items()}
        return [
            server
            for server in self._servers.order(now)
            if server in seen and seen[server] == own.endpoint
        ]

    def _check_nat(self, now: float) -> None:
        self._context.effects.wake += self._servers.peers()  # The servers can't reach us either.
        for own in self._addresses.values():
            if own.state is not AddressState.STABLE:
                self._ask_witness(now, own)

    def _change_endpoint(self, now: float, own: OwnAddress, server: Server) -> None:
        """Adopt the public endpoint that a server has just observed; drop older observations."""
        previous = self.endpoints()
        observation = own.observations[server]
        if own.endpoint is not None:  # The registration may need the other servers' cookies too.
            others = (other for other in self._servers.all if other is not server)
            self._send_probes(now, own, others)
        own.observations = {server: observation}
        own.endpoint = observation.proof.endpoint
        outside = self._attachment.outside
        self._update_attachment()
        if self._attachment.outside != outside:  # The NAT has lost the control tunnels as well.
            self._context.effects.wake += self._servers.peers()
        if self.endpoints() != previous and not self.is_discovering:
            self._finish(now)

    def _send_probes(
        self,
        now: float,
        own: OwnAddress,
        servers: Iterable[Server],
        expected: Endpoint | None = None,
    ) -> None:
        """Probe the servers' endpoints from one address; quietly if a source is ``expected``."""
        if now < own.paused_until and not self._servers.is_alone:
            return
        for server in servers:
            key = nat_probe.mac_key(server.info.control_key)
            for destination in server.candidates:
                if destination.address.version == own.address.version:
                    nonce = self._nonce_for(ProbePath(own, server, destination))
                    data = nat_probe.probe(key, nonce, expected)
                    probe = OutgoingProbe(own.address, destination, data)
                    self._context.replies.probes.append(probe)

    def _nonce_for(self, path: ProbePath) -> bytes:
        if path not in self._salts:
            self._salts[path] = self._context.rng.randbytes(nat_probe.SALT_BYTES)
        nonce = nat_probe.peer_nonce(self._identity.control_address.packed, self._salts[path])
        self._paths_by_nonce[nonce] = path
        return nonce

    # --------------------------------------------------------------------------- all addresses

    def _finish_when_ready(self, now: float, *, is_new: bool) -> None:
        """End NAT discovery, or shorten its timeout, after an answer to a probe.

        ``is_new`` means an address's first answer. After a move that ends discovery, because
        traffic is waiting. Otherwise the remaining addresses get as long again as this answer took,
        so that a restart does not take a working endpoint from the mapping.
        """
        is_complete = all(path.source.state is not AddressState.PROBING for path in self._salts)
        if is_complete or (is_new and not self._is_starting):
            self._finish(now)
        else:
            self._timers.hasten(now + (now - self._moved_at), self._finish)

    def _finish(self, _: float) -> None:
        self._is_starting = False
        self._timers.cancel(self._finish)
        self._context.events.append(EndpointsDiscovered())

    def _update_attachment(self) -> None:
        port = self._identity.data_port
        translated = (public for own, public in self.endpoints().items() if public != (own, port))
        self._attachment.outside = next(translated, None)


def rank_addresses(
    addresses: Iterable[IPAddress], configured: Collection[tuple[IPNetwork, int, int]]
) -> list[tuple[IPAddress, int, int]]:
    """Return own addresses with their priorities and weights, without those of priority 255.

    ``configured`` has prefixes with priorities and weights. Of the addresses outside them, the
    first of each family is preferred.
    """
    ranked = []
    families = set[int]()
    for address in addresses:
        rank = next((rank for prefix, *rank in configured if address in prefix), None)
        if rank is None:
            rank = [2 if address.version in families else 1, DEFAULT_WEIGHT]
            families.add(address.version)
        priority, weight = rank
        if priority != UNUSABLE:
            ranked.append((address, priority, weight))
    return ranked
