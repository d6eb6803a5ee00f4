"""Keeps the tunnels between servers, and the routes over them.

Two initiations that cross destroy each other and cost 5 s, so of two servers the one with the
lower key initiates and the other knows no endpoint at first: Raft's packets to a peer without an
endpoint go nowhere, and start no handshake. Only when the lower one has not come within a second
(it may be restarting, or believe in a session that died with us) does the higher one initiate as
well.

To initiate is to reset the peer: WireGuard then sends at once, where it otherwise waits 5 s. The
lower key does so again while the handshake is not complete. After 180 s of silence, when no session
can be left, both do, so that a server whose wall clock went back is not refused for the timestamps
of its former handshakes.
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

KEEPALIVE_S = 10  # so that both sides hear of each other whether or not Raft has a word to say
HANDSHAKE_S, MAX_HANDSHAKE_S = 1.0, 30.0  # for a handshake to complete; twice as long each time
INTERVAL_S = 0.5  # between two comparisons
SETTLE_S = 0.1  # one change of an address comes in several parts


class MeshPlan:
    """Decides what to change on the device; no I/O."""

    def __init__(self, own: PublicKey) -> None:
        """``own``: the mesh key of this server."""
        self._own = own
        self.peers: dict[PublicKey, PeerConfig] = {}  # as one that initiates has them
        self._names: dict[PublicKey, str] = {}
        self._activities: dict[PublicKey, Activity] = {}
        self._moved = set[PublicKey]()  # by the table
        self.state = DeviceState("", None, 0, {})  # when it was read last

    def update(self, servers: Mapping[str, Server]) -> None:
        """Take the whole table of servers, unless it is from before this server was added.

        A new server replays the log from its beginning. The keys of that time could cut it off from
        the leader, which has the rest of the log.
        """
        before = self.peers
        if before and all(row.mesh_key != self._own for row in servers.values()):
            return
        self._names = {PublicKey(row.mesh_key): name for name, row in servers.items()}
        self._names.pop(self._own, None)
        self.peers = {key: peer_config(servers[name]) for key, name in self._names.items()}
        for key, peer in self.peers.items():
            if before.get(key, peer).endpoint != peer.endpoint:
                self._moved.add(key)

    def moved_servers(self) -> Iterator[tuple[str, IPAddress]]:
        """Yield the servers that come from another address than the table has, and that address.

        A private one for a public one does not count: others reach the server by the latter.
        """
        for key, peer in self.peers.items():
            present = self.state.peers.get(key)
            if present and present.last_handshake and present.endpoint and peer.endpoint:
                seen, known = present.endpoint.address, peer.endpoint.address
                if seen != known and seen.is_private == known.is_private:
                    yield self._names[key], seen

    def step(self, now: float, state: DeviceState, *, restate: bool = False) -> list[PeerConfig]:
        """Return the changes that the device needs.

        ``restate``: set each endpoint again as it is, after a change of our own addresses or
        routes. Else WireGuard keeps sending from an address that is gone, for about 15 s: long
        enough for the others to elect another leader.
        """
        self.state = state
        self._activities = {key: self._activities.get(key) or Activity(now) for key in self.peers}
        changes = [PeerConfig(key, remove=True) for key in state.peers if key not in self.peers]
        for key, peer in self.peers.items():
            if present := state.peers.get(key):
                changes += self._compare(now, peer, present, restate=restate)
            else:
                self._activities[key] = Activity(now)
                initiates = self._own < key
                changes.append(peer if initiates else PeerConfig(key, None, peer.allowed_ips))
        self._moved.clear()
        return changes

    def _compare(
        self, now: float, peer: PeerConfig, present: PeerState, *, restate: bool
    ) -> list[PeerConfig]:
        activity = self._activities[peer.key]
        activity.update(now, present)
        if activity.must_reset(now, self._timeout_s(activity, present)):
            if present.endpoint is None:  # no reset: should the other come now, it goes first
                return [peer]
            endpoint = present.endpoint if present.last_handshake else peer.endpoint
            again = PeerConfig(peer.key, endpoint, peer.allowed_ips, KEEPALIVE_S)
            return [PeerConfig(peer.key, remove=True), again]
        change = unchanged = PeerConfig(peer.key, update_only=True)
        if present.allowed_ips != peer.allowed_ips:
            change = replace(change, allowed_ips=peer.allowed_ips)
        if present.last_handshake and present.keepalive_s != KEEPALIVE_S:
            change = replace(change, keepalive_s=KEEPALIVE_S)
        # The endpoint belongs to the data plane; without one it is the other that initiates.
        if present.endpoint and peer.key in self._moved:
            change = replace(change, endpoint=peer.endpoint)
        elif restate:
            change = replace(change, endpoint=present.endpoint)
        return [change] if change != unchanged else []

    def _timeout_s(self, activity: Activity, present: PeerState) -> float:
        if present.last_handshake is not None:
            return SESSION_TIMEOUT_S
        if self._own < present.key:
            return min(HANDSHAKE_S * 2.0 ** min(activity.resets, 10), MAX_HANDSHAKE_S)
        return (
            SESSION_TIMEOUT_S if present.endpoint else HANDSHAKE_S
        )  # the other has come, or we initiated


def peer_config(server: Server) -> PeerConfig:
    """Return what another server is on the device."""
    return PeerConfig(
        PublicKey(server.mesh_key),
        Endpoint(ip_address(server.underlay), server.mesh_port),
        (host_prefix(ip_address(server.mesh_address)),),
        KEEPALIVE_S,
    )


class MeshPeers:
    """Follows the table of servers, and the addresses and routes of this machine."""

    def __init__(
        self,
        spec: TunnelSpec,
        network: Network,
        open_device: Callable[[], Awaitable[Device]],
        machine: Machine,
    ) -> None:
        """Listen to changes of the machine; ``run`` begins to follow them."""
        self._spec, self._network, self._open, self._machine = spec, network, open_device, machine
        self._changes = network.changes()
        self._has_moved = False
        self._wake = asyncio.Event()
        self.plan = MeshPlan(spec.key.public)

    async def run(self) -> None:
        """Keep the mesh until cancelled."""
        with self._changes:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(run_with_device(self._open, self._step))
                tasks.create_task(self._follow())
                while True:
                    await self._changes.wait()
                    self._has_moved = True
                    self._wake.set()

    async def _follow(self) -> None:
        async for _ in follow(self._machine, Server):
            if servers := self._machine.state.servers:
                self.plan.update(servers)
                self._wake.set()

    async def _step(self, device: Device) -> None:
        """Compare routes and peers once, and wait until that is to be done again."""
        self._wake.clear()
        has_moved, self._has_moved = self._has_moved, False
        if has_moved:
            await asyncio.sleep(SETTLE_S)
            await configure_network(self._network, self._spec)
        # Routes first: what is sent without a peer is dropped, what is sent without a route
        # would leave by another interface.
        name, own = self._spec.interface, self._spec.address
        allowed = (prefix for peer in self.plan.peers.values() for prefix in peer.allowed_ips or ())
        await self._network.set_routes(name, [Route(prefix, name, own) for prefix in allowed])
        peers = self.plan.step(clock.now(), await device.read(), restate=has_moved)
        if peers:
            await device.configure(DeviceConfig(peers=tuple(peers)))
        with suppress(TimeoutError):
            async with asyncio.timeout(INTERVAL_S):
                await self._wake.wait()
