"""Maintains the mesh: the WireGuard tunnels and routes between servers, which carry Raft.

Two handshake initiations that cross cancel each other and cost 5 s. So only the server with the
lower public key initiates. The other one configures no endpoint at first, and its Raft packets are
dropped without starting a handshake. It initiates too if it has heard nothing for a second, since
the lower server may be restarting or may still use a session that this server has lost.

To initiate, a server *resets* the peer: it removes the peer and adds it again. WireGuard then sends
at once instead of waiting up to 5 s. The lower server repeats this until a handshake completes.
After 180 s of silence no session is left, and both servers reset. That lets in a server whose wall
clock went back, which WireGuard would refuse because of its earlier handshakes' timestamps.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address

from wgmap import clock
from wgmap.addresses import Endpoint, IPAddress, host_prefix
from wgmap.net.iproute import Network
from wgmap.net.routes import Route
from wgmap.wg.device import Device, DeviceConfig, DeviceState, PeerConfig, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S, Activity
from wgmap_cluster.interfaces.setup import TunnelSpec, configure_network, run_with_device
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server
from wgmap_cluster.stream.watch import follow

KEEPALIVE_S = 10  # Two followers exchange no Raft messages, but must still hear each other.
HANDSHAKE_TIMEOUT_S = 1.0  # It doubles with each attempt.
MAX_HANDSHAKE_TIMEOUT_S = 30.0
SYNC_INTERVAL_S = 0.5
DEBOUNCE_S = 0.1  # The kernel reports one change of an address in several messages.


class MeshPlan:
    """Computes the changes that the mesh device needs, without I/O."""

    def __init__(self, own_key: PublicKey) -> None:
        """``own_key`` is this server's public mesh key."""
        self._own_key = own_key
        self.peers: dict[PublicKey, PeerConfig] = {}  # the desired peers, with their endpoints
        self.state = DeviceState("", None, 0, {})  # of the device, at the last step
        self._names: dict[PublicKey, str] = {}
        self._activities: dict[PublicKey, Activity] = {}
        self._readdressed = set[PublicKey]()  # Their endpoints in the table have just changed.

    def update(self, servers: Mapping[str, Server]) -> None:
        """Set the desired peers from the table of servers.

        A table from before this server was added is ignored. A new server replays the log from the
        start, and the keys of that time could cut it off from the leader, which has the rest.
        """
        previous = self.peers
        if previous and all(server.mesh_key != self._own_key for server in servers.values()):
            return
        self._names = {PublicKey(server.mesh_key): name for name, server in servers.items()}
        self._names.pop(self._own_key, None)
        self.peers = {key: peer_config(servers[name]) for key, name in self._names.items()}
        for key, peer in self.peers.items():
            if previous.get(key, peer).endpoint != peer.endpoint:
                self._readdressed.add(key)

    def moved_servers(self) -> Iterator[tuple[str, IPAddress]]:
        """Yield (name, address) for each server that sends from an address other than its row's.

        A private address in place of a public one, or the reverse, is not a move: that is a NAT,
        and others still reach the server at the address in the table.
        """
        for key, desired in self.peers.items():
            actual = self.state.peers.get(key)
            if actual and actual.last_handshake and actual.endpoint and desired.endpoint:
                observed = actual.endpoint.address
                configured = desired.endpoint.address
                if observed != configured and observed.is_private == configured.is_private:
                    yield self._names[key], observed

    def step(
        self, now: float, state: DeviceState, *, refresh_endpoints: bool = False
    ) -> list[PeerConfig]:
        """Return the changes that a device in ``state`` needs.

        Set ``refresh_endpoints`` after a change of this host's addresses or routes. Each endpoint
        is then set again, unchanged. Otherwise WireGuard would keep sending from the old source
        address for about 15 s, which is long enough for the others to elect a new leader.
        """
        self.state = state
        self._activities = {key: self._activities.get(key) or Activity(now) for key in self.peers}
        changes = [PeerConfig(key, remove=True) for key in state.peers if key not in self.peers]
        for key, desired in self.peers.items():
            if actual := state.peers.get(key):
                changes += self._compare(now, desired, actual, refresh_endpoint=refresh_endpoints)
            else:
                self._activities[key] = Activity(now)
                initiates = self._own_key < key
                changes.append(desired if initiates else PeerConfig(key, None, desired.allowed_ips))
        self._readdressed.clear()
        return changes

    def _compare(
        self, now: float, desired: PeerConfig, actual: PeerState, *, refresh_endpoint: bool
    ) -> list[PeerConfig]:
        key = desired.key
        activity = self._activities[key]
        activity.update(now, actual)
        if activity.reset_if_silent(now, self._silence_timeout_s(activity, actual)):
            if actual.endpoint is None:
                # Only add the endpoint. A reset could destroy a handshake that is arriving now.
                return [desired]
            endpoint = actual.endpoint if actual.last_handshake else desired.endpoint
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
        # WireGuard's roaming owns the endpoint, so it is overwritten only when the table changes.
        # A peer without an endpoint gets none here, because the other server initiates.
        if actual.endpoint and key in self._readdressed:
            change = replace(change, endpoint=desired.endpoint)
        elif refresh_endpoint:
            change = replace(change, endpoint=actual.endpoint)
        return [change] if change != no_change else []

    def _silence_timeout_s(self, activity: Activity, actual: PeerState) -> float:
        """Return how long a peer may be silent before this server initiates a handshake."""
        if actual.last_handshake is not None:
            return SESSION_TIMEOUT_S
        if self._own_key < actual.key:
            backoff = 2.0 ** min(activity.resets, 10)
            return min(HANDSHAKE_TIMEOUT_S * backoff, MAX_HANDSHAKE_TIMEOUT_S)
        # An endpoint means that the lower server has called, or that we have initiated once.
        return SESSION_TIMEOUT_S if actual.endpoint else HANDSHAKE_TIMEOUT_S


def peer_config(server: Server) -> PeerConfig:
    """Return the WireGuard peer for another server."""
    return PeerConfig(
        PublicKey(server.mesh_key),
        Endpoint(ip_address(server.observed or server.endpoints[0].host), server.mesh_port),
        (host_prefix(ip_address(server.mesh_address)),),
        KEEPALIVE_S,
    )


class MeshPeers:
    """Applies a ``MeshPlan`` as the table of servers and this host's network change."""

    def __init__(
        self,
        spec: TunnelSpec,
        network: Network,
        open_device: Callable[[], Awaitable[Device]],
        machine: Machine,
    ) -> None:
        """Subscribe to the kernel's network changes. ``run`` processes them."""
        self._spec = spec
        self._network = network
        self._open_device = open_device
        self._machine = machine
        self._network_changes = network.changes()
        self._network_changed = False
        self._sync_now = asyncio.Event()
        self.plan = MeshPlan(spec.key.public)

    async def run(self) -> None:
        """Maintain the mesh until cancelled."""
        with self._network_changes:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(run_with_device(self._open_device, self._synchronize))
                tasks.create_task(self._follow_servers())
                while True:
                    await self._network_changes.wait()
                    self._network_changed = True
                    self._sync_now.set()

    async def _follow_servers(self) -> None:
        async for _ in follow(self._machine, Server):
            if servers := self._machine.state.servers:
                self.plan.update(servers)
                self._sync_now.set()

    async def _synchronize(self, device: Device) -> None:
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
        changes = self.plan.step(now, await device.read(), refresh_endpoints=network_changed)
        if changes:
            await device.configure(DeviceConfig(peers=tuple(changes)))
        with suppress(TimeoutError):
            async with asyncio.timeout(SYNC_INTERVAL_S):
                await self._sync_now.wait()
