"""Maintains the mesh: the WireGuard tunnels and routes between servers, which carry Raft.

Two handshake initiations that cross cancel each other and cost 5 s. So only the server with the
lower public key initiates. The other one configures no endpoint at first, and its Raft packets are
dropped without starting a handshake. It initiates too if it receives nothing for a second, since
the lower server may be restarting or may still use a session that this server has lost.

To initiate, a server *resets* the peer: it removes the peer and adds it again. WireGuard then sends
at once instead of waiting up to 5 s. The lower server repeats this until a handshake completes.
After 180 s of silence no session is left, and both servers reset. That lets in a server whose wall
clock went back, which WireGuard would refuse because of its earlier handshakes' timestamps.

While a peer is active, WireGuard's roaming owns its endpoint. For a silent peer the *candidates*
are tried in order: its last endpoint, the operator's endpoints, its observed address, and its entry
in ``[mesh.peers]``. Its DNS names are resolved again for each attempt.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address

from wgmap import clock
from wgmap.addresses import Endpoint, HostPort, dns_names, expand, host_prefix
from wgmap.net.iproute import Network
from wgmap.net.resolver import Addresses, Resolver
from wgmap.net.routes import Route
from wgmap.wg.interface import (
    InterfaceConfig,
    InterfaceState,
    PeerConfig,
    PeerState,
    WireGuardInterface,
)
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S, Activity
from wgmap_cluster.interfaces.setup import TunnelSpec, configure_network, run_with_interface
from wgmap_cluster.membership.endpoints import control_endpoints, given_endpoints
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server
from wgmap_cluster.stream.watch import follow

# WireGuard replaces a session if it sends data and then receives nothing for 15 s. With shorter
# intervals, the other server's keepalives would hide a session that works in one direction only.
KEEPALIVE_S = 20
HANDSHAKE_TIMEOUT_S = 1.0  # It doubles with each round through the candidates.
MAX_HANDSHAKE_TIMEOUT_S = 30.0
LOST_AFTER_S = 12.0  # of silence; members of the log send each other notes far more often
CANDIDATE_TIMEOUT_S = 6.0  # for one candidate; WireGuard repeats an initiation after 5 s
RESOLVE_INTERVAL_S = 60.0  # for the names of servers that answer
SYNC_INTERVAL_S = 0.5
DEBOUNCE_S = 0.1  # The kernel reports one change of an address in several messages.


@dataclass(slots=True)
class Sighting:
    """Where and when a mesh peer was last seen, and when to try its next candidate endpoint."""

    next_candidate_at: float
    endpoint: Endpoint | None = None
    heard_at: float = -math.inf


class MeshPlan:
    """Computes the peer changes that the mesh interface needs, without I/O.

    Attributes:
        peers: The desired peers, each with the first of its endpoints that has an address.
        state: The interface at the last step.
    """

    def __init__(self, own_key: PublicKey, hints: Mapping[str, HostPort] | None = None) -> None:
        """Start an empty plan. ``hints`` (``[mesh.peers]``) has an extra endpoint per server."""
        self._own_key = own_key
        self.peers: dict[PublicKey, PeerConfig] = {}
        self.state = InterfaceState("", None, 0, {})
        self._hints = hints or {}
        self._servers: dict[PublicKey, Server] = {}  # the others
        self._index = 0  # of that table in the log
        self._resolved: dict[str, Addresses] = {}
        self._names_to_resolve = set[str]()
        self._resolve_all_at = -math.inf
        self._activities: dict[PublicKey, Activity] = {}
        self._sightings: dict[PublicKey, Sighting] = {}

    def update(self, servers: Mapping[str, Server], index: int = 0) -> None:
        """Set the desired peers from the table of servers as of ``index`` in the log.

        An older table than the last is ignored. A new server replays the log from the start, and
        the keys of that time could cut it off from the leader, which has the rest.
        """
        if index < self._index:
            return
        self._index = index
        self._servers = {PublicKey(server.mesh_key): server for server in servers.values()}
        self._servers.pop(self._own_key, None)
        self._resolve_all_at = -math.inf
        self._update_peers()

    def take_names(self, now: float) -> set[str]:
        """Return and clear the DNS names that must be resolved. Answers go to ``on_resolved``."""
        names = self._names_to_resolve
        self._names_to_resolve = set()
        if now >= self._resolve_all_at:
            self._resolve_all_at = now + RESOLVE_INTERVAL_S
            names = {name for key in self._servers for name in dns_names(self._hosts(key))}
            self._resolved = {name: self._resolved[name] for name in names & self._resolved.keys()}
        return names

    def on_resolved(self, name: str, addresses: Addresses) -> None:
        """Use the addresses of a DNS name. After a failed lookup, the known ones stay."""
        if addresses:
            self._resolved[name] = addresses
            self._update_peers()

    def observations(self, now: float) -> dict[str, bytes]:
        """Return, by name, the address to which each active server has moved (``Server.observed``).

        It is b"" if the server is seen at a configured address. It is also b"" for a private
        address in place of a public one, or the reverse: that is a NAT or an internal network, and
        is of no use to others.
        """
        observations = {}
        for key, server in self._servers.items():
            sighting = self._sightings.get(key)
            if sighting and sighting.endpoint and now - sighting.heard_at < LOST_AFTER_S:
                source = sighting.endpoint.address
                given = [address for address, _ in expand(given_endpoints(server), self._resolved)]
                is_alike = any(address.is_private == source.is_private for address in given)
                has_moved = is_alike and source not in given
                observations[server.name] = source.packed if has_moved else b""
        return observations

    def linked(self) -> set[str]:
        """Return the names of the servers with which this one has a WireGuard session."""
        peers = self.state.peers
        return {
            server.name
            for key, server in self._servers.items()
            if key in peers and peers[key].last_handshake
        }

    def _update_peers(self) -> None:
        self.peers = {}
        for key, server in self._servers.items():
            endpoint = next(iter(expand(self._hosts(key), self._resolved)), None)
            prefixes = (host_prefix(ip_address(server.mesh_address)),)
            self.peers[key] = PeerConfig(key, endpoint, prefixes, KEEPALIVE_S)

    def _hosts(self, key: PublicKey) -> list[HostPort]:
        server = self._servers[key]
        hosts = [HostPort(host, server.mesh_port) for host, _ in control_endpoints(server)]
        if hint := self._hints.get(server.name):
            hosts.append(hint.with_default_port(server.mesh_port))
        return hosts

    def _candidates(self, key: PublicKey) -> list[Endpoint]:
        candidates = self._sightings[key].endpoint, *expand(self._hosts(key), self._resolved)
        return list(dict.fromkeys(filter(None, candidates)))

    def _next_candidate(self, now: float, actual: PeerState) -> Endpoint | None:
        """Switch a silent peer to its next candidate endpoint, and return that."""
        self._sightings[actual.key].next_candidate_at = now + CANDIDATE_TIMEOUT_S
        self._names_to_resolve.update(dns_names(self._hosts(actual.key)))
        candidates = self._candidates(actual.key)
        if actual.endpoint in candidates:
            return candidates[(candidates.index(actual.endpoint) + 1) % len(candidates)]
        return candidates[0] if candidates else None

    def step(
        self, now: float, state: InterfaceState, *, refresh_endpoints: bool = False
    ) -> list[PeerConfig]:
        """Return the peer changes that the mesh interface in ``state`` needs.

        Set ``refresh_endpoints`` after a change of this host's addresses or routes. Each endpoint
        is then set again, unchanged. Otherwise WireGuard would keep sending from the old source
        address for about 15 s, which is long enough for the others to elect a new leader.
        """
        self.state = state
        self._activities = {key: self._activities.get(key) or Activity(now) for key in self.peers}
        self._sightings = {
            key: self._sightings.get(key) or Sighting(now + CANDIDATE_TIMEOUT_S)
            for key in self.peers
        }
        changes = [PeerConfig(key, remove=True) for key in state.peers if key not in self.peers]
        for key, desired in self.peers.items():
            if actual := state.peers.get(key):
                changes += self._compare(now, desired, actual, refresh_endpoint=refresh_endpoints)
            else:
                self._activities[key] = Activity(now)
                initiates = self._own_key < key and desired.endpoint is not None
                changes.append(desired if initiates else PeerConfig(key, None, desired.allowed_ips))
        return changes

    def _compare(
        self, now: float, desired: PeerConfig, actual: PeerState, *, refresh_endpoint: bool
    ) -> list[PeerConfig]:
        key = desired.key
        activity = self._activities[key]
        sighting = self._sightings[key]
        self._note_activity(now, actual)
        if actual.endpoint is None and desired.endpoint is None:
            self._names_to_resolve.update(dns_names(self._hosts(key)))
        elif activity.reset_if_silent(now, self._silence_timeout_s(activity, actual)):
            if actual.endpoint is None:
                # Only add the endpoint. A reset could destroy a handshake that is arriving now.
                sighting.next_candidate_at = now + CANDIDATE_TIMEOUT_S
                return [desired]
            candidate = self._next_candidate(now, actual)
            endpoint = sighting.endpoint if actual.last_handshake else candidate
            return [
                PeerConfig(key, remove=True),
                PeerConfig(key, endpoint, desired.allowed_ips, KEEPALIVE_S),
            ]
        no_change = PeerConfig(key, update_only=True)
        change = no_change
        if actual.allowed_ips != desired.allowed_ips:
            change = replace(change, allowed_ips=desired.allowed_ips)
        if actual.last_handshake and actual.keepalive_s != KEEPALIVE_S:
            change = replace(change, keepalive_s=KEEPALIVE_S)
        endpoint = actual.endpoint
        # A peer without an endpoint gets none here, because the other server initiates.
        if endpoint and now >= sighting.next_candidate_at:
            endpoint = self._next_candidate(now, actual) or endpoint
        if endpoint != actual.endpoint or refresh_endpoint:
            change = replace(change, endpoint=endpoint)
        return [change] if change != no_change else []

    def _note_activity(self, now: float, actual: PeerState) -> None:
        activity = self._activities[actual.key]
        sighting = self._sightings[actual.key]
        previous = activity.counters
        activity.update(now, actual.rx_bytes, actual.last_handshake)
        if activity.counters != previous:
            sighting.endpoint = actual.endpoint
            sighting.next_candidate_at = now + LOST_AFTER_S
            if any(previous):  # The first counters may be from long before this process started.
                sighting.heard_at = now

    def _silence_timeout_s(self, activity: Activity, actual: PeerState) -> float:
        """Return how long a peer may be silent before this server initiates a handshake."""
        if actual.last_handshake is not None:
            return SESSION_TIMEOUT_S
        if self._own_key < actual.key:
            rounds = activity.resets // max(1, len(self._candidates(actual.key)))
            backoff = 2.0 ** min(rounds, 10)
            return min(HANDSHAKE_TIMEOUT_S * backoff, MAX_HANDSHAKE_TIMEOUT_S)
        # An endpoint means that the lower server has initiated, or that we have initiated once.
        return SESSION_TIMEOUT_S if actual.endpoint else HANDSHAKE_TIMEOUT_S


class MeshPeers:
    """Applies a ``MeshPlan`` as the table of servers and this host's network change."""

    def __init__(
        self,
        spec: TunnelSpec,
        network: Network,
        open_wireguard: Callable[[], Awaitable[WireGuardInterface]],
        machine: Machine,
        hints: Mapping[str, HostPort] | None = None,
    ) -> None:
        """Create an empty ``MeshPlan``, and subscribe to the kernel's network changes.

        ``hints`` is ``[mesh.peers]``: an extra endpoint to try, by server name.
        """
        self._spec = spec
        self._network = network
        self._open_wireguard = open_wireguard
        self._machine = machine
        self._network_changes = network.changes()
        self._network_changed = False
        self._sync_now = asyncio.Event()
        self.plan = MeshPlan(spec.key.public, hints)
        self._resolver = Resolver(self.plan.on_resolved)

    async def run(self) -> None:
        """Maintain the mesh until cancelled."""
        with self._network_changes:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(run_with_interface(self._open_wireguard, self._synchronize))
                tasks.create_task(self._follow_servers())
                tasks.create_task(self._resolver.run())
                while True:
                    await self._network_changes.wait()
                    self._network_changed = True
                    self._sync_now.set()

    async def _follow_servers(self) -> None:
        async for _ in follow(self._machine, Server):
            if servers := self._machine.state.servers:
                self.plan.update(servers, self._machine.index)
                self._sync_now.set()

    async def _synchronize(self, wireguard: WireGuardInterface) -> None:
        """Correct the routes and peers once, and then wait until the next sync is due."""
        self._sync_now.clear()
        network_changed = self._network_changed
        self._network_changed = False
        if network_changed:
            await asyncio.sleep(DEBOUNCE_S)
            await configure_network(self._network, self._spec)
        # Routes come first. A packet without a peer is dropped, but a packet without a route would
        # leave through another interface.
        routes = [
            Route(prefix, self._spec.interface, self._spec.address)
            for peer in self.plan.peers.values()
            for prefix in peer.allowed_ips or ()
        ]
        await self._network.set_routes(self._spec.interface, routes)
        now = clock.now()
        changes = self.plan.step(now, await wireguard.read(), refresh_endpoints=network_changed)
        for name in self.plan.take_names(now):
            self._resolver.request(name)
        if changes:
            await wireguard.configure(InterfaceConfig(peers=tuple(changes)))
        with suppress(TimeoutError):
            async with asyncio.timeout(SYNC_INTERVAL_S):
                await self._sync_now.wait()
