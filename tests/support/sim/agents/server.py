"""A map server's machine: its control interface, its relay, and its answers to NAT probes."""

from abc import abstractmethod
from dataclasses import replace
from ipaddress import IPv6Address, ip_address

from support.builders.endpoints import first_endpoint
from support.fakes.reflector import reflect
from support.sim.agents.host import CONTROL_PORT, Host
from support.sim.agents.kernel import TUNNEL_MTU
from support.sim.agents.keys import control_key_of
from support.sim.agents.network import Datagram, Machine, Network
from support.sim.agents.wireguard import Payload, WireGuardInterface
from wgmap.addresses import HostPort, IPAddress, host_prefix, relay_address
from wgmap.identifiers import TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import MapNotify, Record
from wgmap.protocol import parts, search
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg.interface import PeerConfig
from wgmap_agent.core.types import ServerInfo


def server_info(number: int, ip_version: int = 4) -> ServerInfo:
    """Return an agent's configuration for map server N, which is called ``msN``."""
    name = f"ms{number}"
    address = ip_address(f"192.0.2.{number}" if ip_version == 4 else f"2001:db8::{number}")
    return ServerInfo(
        name,
        control_key_of(name).public,
        (HostPort(str(address), CONTROL_PORT),),
        IPv6Address(f"fd77:676d:6170::5:{number}"),
    )


class ServerHost(Machine):
    """A map server without its LISP service. It has an IPv4 and an IPv6 address.

    Attributes:
        info: The server as agents know it.
        relayed: The number of datagrams that it has relayed.
    """

    def __init__(self, network: Network, number: int, *, generation: int = 0) -> None:
        """A later ``generation`` has the addresses of an earlier one, and another key."""
        self.info = server_info(number)
        if generation:
            key = control_key_of(f"{self.info.name}.{generation}").public
            self.info = replace(self.info, control_key=key)
        addresses = tuple(
            first_endpoint(server_info(number, version)).address for version in (4, 6)
        )
        super().__init__(network, self.info.name, addresses)
        self.wireguard = WireGuardInterface(
            self, "ctl", self.info.control_key, CONTROL_PORT, self._on_packet
        )
        self.relayed = 0
        self._reassembly = parts.Reassembly()

    @property
    def is_dead(self) -> bool:
        return self.wireguard.is_dead

    def die(self) -> None:
        """Stop silently, and keep all state."""
        self.wireguard.is_dead = True

    def revive(self) -> None:
        self.wireguard.is_dead = False

    def offer_tls(self) -> None:
        """Accept TLS links at all addresses."""
        self.network.tls_listeners |= dict.fromkeys(self.addresses, self)

    def admit(self, host: Host) -> None:
        """Accept the control tunnel of a host."""
        relay = relay_address(self.info.control_key, host.control_address, TenantId(host.tenant))
        allowed_ips = host_prefix(host.control_address), host_prefix(relay)
        self.wireguard.configure(PeerConfig(host.control.key, None, allowed_ips))

    def send_lisp(self, agent: IPv6Address, label: str, message: bytes) -> None:
        """Send a LISP message to a control address; ``label`` ends its ``Datagram.kind``."""
        for datagram in self._split(agent, message):
            self.wireguard.send(Payload(self.info.control_address, agent, datagram, label))

    def notify(self, host: Host, records: tuple[Record, ...], nonce: int = 1) -> None:
        """Send a Map-Notify that the test has made up, once. The default nonce means a change."""
        self.send_lisp(host.control_address, "push", codec.encode(MapNotify(nonce, records)))

    def _split(self, _agent: IPv6Address, message: bytes, /) -> list[bytes]:
        return parts.split(message)

    def _reassemble(self, agent: IPv6Address, datagram: bytes) -> bytes | None:
        return self._reassembly.add(datagram, agent)

    @abstractmethod
    def on_lisp(self, agent: IPv6Address, message: bytes) -> None:
        """Handle a LISP message from a control address."""

    def on_gateway_message(self, member: IPv6Address, _message: bytes, /) -> None:
        """Handle a message from the gateway at a control address."""
        self.world.log(self.name, "ignores the gateway at", member)

    def on_dns(self, agent: IPv6Address, _query: bytes, /) -> None:
        """Handle a DNS query from a control address."""
        self.world.log(self.name, "ignores a DNS query of", agent)

    def receive(self, datagram: Datagram) -> None:
        if datagram.destination.port != CONTROL_PORT or self.is_dead:
            return
        if not isinstance(datagram.content, bytes):
            self.wireguard.receive(datagram)
        elif datagram.content[0] != search.QUERY:
            self._answer_probe(datagram)
        elif answer := self.answer_search(datagram.content, datagram.source.address):
            self.send_udp("search.answer", CONTROL_PORT, datagram.source, answer, len(answer))

    def answer_search(self, _query: bytes, _source: IPAddress, /) -> bytes | None:
        """Return the answer to a query of a host that searches for the cluster, if any."""
        return None

    def _answer_probe(self, probe: Datagram) -> None:
        if answer := reflect(self.info.control_key, probe.content, probe.source):
            self.send_udp("probe.answer", CONTROL_PORT, probe.source, answer, len(answer))

    def _on_packet(self, payload: Payload) -> None:
        if isinstance(payload.content, bytes):
            assert isinstance(payload.source, IPv6Address)
            if payload.host_port == GATEWAY_PORT:
                self.on_gateway_message(payload.source, payload.content)
            elif payload.host_port == DNS_PORT:
                self.on_dns(payload.source, payload.content)
            elif message := self._reassemble(payload.source, payload.content):
                self.on_lisp(payload.source, message)
        elif payload.content.size <= TUNNEL_MTU:  # It drops fragments.
            self.relayed += 1
            self.wireguard.send(payload)
