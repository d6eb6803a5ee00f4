"""Simulated hosts without an agent, whose WireGuard interfaces are configured by hand."""

from ipaddress import ip_address

from support.sim.agents.keys import key_of
from support.sim.agents.network import Datagram, Machine, Network
from support.sim.agents.wireguard import Payload, WireGuardInterface
from support.sim.agents.world import World
from wgmap.addresses import Endpoint, host_prefix
from wgmap.wg.interface import PeerConfig

PORT = 51820


class PlainHost(Machine):
    """A host with a WireGuard device that is configured by hand. It answers pings."""

    def __init__(self, network: Network, number: int) -> None:
        super().__init__(network, f"h{number}", (ip_address(f"192.0.2.{number}"),))
        self.eid = ip_address(f"10.66.{number}.1")
        self.device = WireGuardInterface(self, "data", key_of(number).public, PORT, self._on_packet)
        self.received: list[object] = []

    def add_peer(self, peer: "PlainHost", keepalive_s: int | None = None) -> None:
        endpoint = Endpoint(peer.addresses[0], PORT)
        allowed_ips = (host_prefix(peer.eid),)
        self.device.configure(PeerConfig(peer.device.key, endpoint, allowed_ips, keepalive_s))

    def reset_peer(self, peer: "PlainHost") -> None:
        self.device.configure(PeerConfig(peer.device.key, remove=True))
        self.add_peer(peer)

    def send(self, peer: "PlainHost", content: bytes = b"ping") -> None:
        self.device.send(Payload(self.eid, peer.eid, content))

    def is_answered_within(self, seconds: float) -> bool:
        return self.world.run(seconds, lambda: b"pong" in self.received)

    def time_answer(self) -> float:
        """Run until a ping is answered, and return how long that took."""
        started_at = self.world.now
        assert self.is_answered_within(30), self.world.format_log()
        return self.world.now - started_at

    def receive(self, datagram: Datagram) -> None:
        self.device.receive(datagram)

    def _on_packet(self, payload: Payload) -> None:
        self.received.append(payload.content)
        if payload.content == b"ping":
            self.device.send(Payload(payload.destination, payload.source, b"pong"))


def unconfigured_hosts(delay: float) -> tuple[World, PlainHost, PlainHost]:
    """Return two hosts whose WireGuard interfaces have no peers."""
    network = Network(World(seed=1), delay)
    return network.world, PlainHost(network, 1), PlainHost(network, 2)


def peers(delay: float) -> tuple[World, PlainHost, PlainHost]:
    """Return two hosts that know each other, and have no session."""
    world, alice, bob = unconfigured_hosts(delay)
    alice.add_peer(bob)
    bob.add_peer(alice)
    return world, alice, bob
