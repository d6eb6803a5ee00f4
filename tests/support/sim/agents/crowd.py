"""The simulated hosts of chaos and benchmarks (``wgmap_chaos.crowd``) on a lab's network."""

import random
from ipaddress import IPv4Address, IPv6Address

from support.builders import state_machine
from support.sim.agents.host import CONTROL_PORT, DATA_PORT, DATA_PORT_KINDS, OVERLAY
from support.sim.agents.keys import control_key_of, key_of
from support.sim.agents.lab import ANYWHERE, Lab
from support.sim.agents.network import Datagram, Machine
from support.sim.agents.wireguard import Payload, Peer, WireGuardInterface
from support.sim.agents.world import EPOCH, Timer
from wgmap.addresses import Endpoint, host_prefix
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.wg.interface import PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.control.servers import Servers
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import EndpointKind, Identity
from wgmap_cluster.state.commands import Done, Enrol, NewPeer
from wgmap_cluster.state.peer_spec import PeerSpec


class SimulatedCrowd:
    """Runs simulated hosts in a lab's time, as ``Crowd`` does in real time."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.environment = Environment(
            servers=tuple(server.info for server in lab.servers),
            overlay=(OVERLAY,),
            rng=random.Random(lab.world.rng.getrandbits(64)),
            epoch=EPOCH,
        )
        self._timer = Timer(lab.world, self._run_timers)
        self._due = float("inf")
        self.environment.timers.on_set = self._wake_by

    def add(
        self, number: int, *underlay: IPv4Address, kind: EndpointKind = EndpointKind.PUBLIC
    ) -> Host:
        """Enrol a host with the name, the keys and the overlay address of the lab's host N."""
        name = f"a{number}"
        eid = IPv4Address(f"10.66.{number}.1")
        keys = control_key_of(name), key_of(number).public
        identity = Identity(name, *keys, (eid,), underlay, endpoint_kind=kind)
        public = identity.control_key.public
        spec = PeerSpec((state_machine.prefix(f"{eid}/32"),), allowed_endpoints=ANYWHERE)
        peer = NewPeer(name, DEFAULT_TENANT, spec, bytes(public))
        assert isinstance(self._lab.apply(Enrol((peer,), state_machine.ORIGIN)), Done)
        allowed_ips = (host_prefix(identity.control_address),)
        for server in self._lab.servers:
            server.wireguard.configure(PeerConfig(public, None, allowed_ips))
        return Host(self.environment, identity, lambda host: _Machine(self._lab, host))

    def _wake_by(self, at: float) -> None:
        if at < self._due:
            self._due = at
            self._timer.set(at)

    def _run_timers(self) -> None:
        timers = self.environment.timers
        while timers.run_next(self._lab.now):
            pass
        self._due = timers.deadline()
        self._timer.set(self._due)


class _Machine(Machine):
    """The ``Interface`` of a simulated host, with the model of WireGuard that agents have."""

    def __init__(self, lab: Lab, host: Host) -> None:
        super().__init__(lab.network, host.identity.name, host.identity.underlay)
        self.host = host
        self._wireguard = _WireGuard(self)
        self._resets = dict[PublicKey, int]()

    def configure(self, _now: float, servers: Servers, /) -> None:
        for (_, key), entry in servers.peers().items():
            if self._resets.get(key) != entry.reset:
                self._resets[key] = entry.reset
                added = PeerConfig(key, entry.endpoint, entry.prefixes, entry.keepalive_s)
                self._wireguard.configure(PeerConfig(key, remove=True), added)

    def send(self, _now: float, server: IPv6Address, datagram: bytes, /) -> None:
        self._wireguard.send(Payload(self.host.identity.control_address, server, datagram))

    def send_outside(self, destination: Endpoint, datagram: bytes) -> None:
        self.send_udp(DATA_PORT_KINDS[datagram[0]], DATA_PORT, destination, datagram, len(datagram))

    def wake(self, _now: float, /) -> None:
        for peer in self._wireguard.peers.values():
            self._wireguard._keep_alive(peer)

    def close(self) -> None:
        self._resets.clear()
        self._wireguard.remove_all_peers()

    def send_udp(
        self, kind: str, port: int, destination: Endpoint, content: object, length: int, **_: object
    ) -> None:
        super().send_udp(kind, port, destination, content, length, source=self.host.address)

    def receive(self, datagram: Datagram) -> None:
        if not self.host.is_running or datagram.destination.address != self.host.address:
            return
        if isinstance(datagram.content, bytes):
            self.host.on_outside_answer(self.world.now, datagram.content)
        else:
            self._wireguard.receive(datagram)


class _WireGuard(WireGuardInterface):
    """A control interface that tells its host of each packet and each handshake."""

    def __init__(self, machine: _Machine) -> None:
        self._host = machine.host
        key = self._host.identity.control_key.public
        super().__init__(machine, "ctl", key, CONTROL_PORT, self._on_packet)

    def _on_packet(self, payload: Payload) -> None:
        assert isinstance(payload.source, IPv6Address)
        assert isinstance(payload.content, bytes)
        self._host.on_tunnel_datagram(self._world.now, payload.source, payload.content)

    def _establish(self, peer: Peer, session: int, *, is_initiator: bool) -> None:
        super()._establish(peer, session, is_initiator=is_initiator)
        server = IPv6Address(peer.allowed_ips[0].network_address)
        self._host.on_handshake(self._world.now, server)
