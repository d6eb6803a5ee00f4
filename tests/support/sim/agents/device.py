"""A device: stock WireGuard with the file of ``wgmap device add``, and an application."""

import functools
from ipaddress import ip_network

from support.builders.groups import FLOATING
from support.sim.agents.application import Application
from support.sim.agents.host import OVERLAY
from support.sim.agents.keys import control_key_of
from support.sim.agents.network import Datagram, Machine, Network
from support.sim.agents.wireguard import Message, Payload, WireGuardInterface
from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.wg.interface import PeerConfig
from wgmap_agent.core.packet import read_addresses
from wgmap_agent.gateway.initiation import InitiationReader
from wgmap_chaos.crowd.noise import Handshake

# A lab has at most one group with devices.
GATEWAY_SECRET = control_key_of("gateway")
GATEWAY_ENDPOINT = Endpoint(FLOATING, 51824)
POOL = ip_network("10.66.128.0/18")
GATEWAY_EID = POOL[1]

PORT = 50_000
KEEPALIVE_S = 25
SENDER_INDEX = slice(4, 8)  # of an initiation; it carries ``Message.number``


class Device(Machine):
    """Device N is called ``dN``. Its initiations are real ones, because a gateway decrypts them.

    Attributes:
        initiations: All that it has sent.
    """

    tenant = 0

    def __init__(
        self, network: Network, number: int, eid: IPAddress, nat: str, copy_of: str = ""
    ) -> None:
        """``number`` and ``nat`` describe its network. It may have another device's file."""
        super().__init__(network, f"d{number}", (network.add_site(number, nat),))
        secret = control_key_of(copy_of or self.name)
        self.key = secret.public
        self.eid = eid
        self.allowed_ips: tuple[IPNetwork, ...] = (OVERLAY,)  # from the next ``up`` on
        self.app = Application(self.world, eid, self._route)
        self.initiations: list[bytes] = []
        self._wireguard = WireGuardInterface(self, "device", self.key, PORT, self._on_tunnel_packet)
        self._handshake = Handshake(secret, GATEWAY_SECRET.public, self.world.wall_time)

    def up(self) -> None:
        """Switch the tunnel on, or off and on again. That starts a handshake."""
        self.down()
        gateway = PeerConfig(GATEWAY_SECRET.public, GATEWAY_ENDPOINT, self.allowed_ips, KEEPALIVE_S)
        self._wireguard.configure(gateway)

    def down(self) -> None:
        self._wireguard.remove_all_peers()

    def roam(self, number: int, nat: str) -> None:
        """Move to a new network. Only the device's next packet tells the gateway."""
        self.network.detach(self.addresses[0])
        self.addresses = (self.network.add_site(number, nat),)
        self.network.attach(self.addresses[0], self)

    def send_udp(
        self,
        kind: str,
        port: int,
        destination: Endpoint,
        content: object,
        length: int,
        *,
        source: IPAddress | None = None,
    ) -> None:
        """Send a datagram, with a real initiation in place of the model's."""
        if isinstance(content, Message) and content.kind == "init":
            self._handshake.repeat(self.world.wall_time, content.number)
            content = self._handshake.message
            self.initiations.append(self._handshake.message)
        super().send_udp(kind, port, destination, content, length, source=source)

    def receive(self, datagram: Datagram) -> None:
        self._wireguard.receive(datagram)

    def _route(self, packet: bytes) -> None:
        self._wireguard.send(Payload(*read_addresses(packet), packet))

    def _on_tunnel_packet(self, payload: Payload) -> None:
        assert isinstance(payload.content, bytes)
        self.app.receive(payload.content)


@functools.lru_cache  # A standby feeds the same initiation to its WireGuard every few seconds.
def read_initiation(data: bytes) -> Message:
    """Convert a device's real handshake initiation to the simulator's message."""
    initiation = InitiationReader(GATEWAY_SECRET).read(data)
    assert initiation is not None
    number = int.from_bytes(data[SENDER_INDEX], "little")
    return Message("init", initiation.key, number, recipient=GATEWAY_SECRET.public)
