"""TLS links between a host and the map servers. They pass a network that drops every datagram."""

from dataclasses import dataclass
from ipaddress import ip_address
from typing import TYPE_CHECKING

from support.sim.agents.network import Datagram, Machine
from wgmap.addresses import Endpoint
from wgmap_agent.core.types import TlsLink

if TYPE_CHECKING:
    from support.sim.agents.host import Host
    from support.sim.agents.server import ServerHost

LOOPBACK = ip_address("127.0.0.1")
SETUP_ROUND_TRIPS = 3  # TCP, TLS and the upgrade
EXTRA_DELAY_S = 0.001  # one way, so that a datagram can overtake a message in a link


@dataclass(eq=False)
class Connection:
    """An open link. ``endpoint`` is the same on the loopback of both machines."""

    link: TlsLink
    host: "Host"
    server: "ServerHost"
    endpoint: Endpoint
    host_port: int  # of the host's control interface, when the link was opened
    is_open: bool = True

    def carry(self, sender: Machine, kind: str, content: object, length: int) -> None:
        """Pass a WireGuard message through the TLS link to the other end's control interface."""
        receiver = self.server if sender is self.host else self.host
        port = self.host_port if receiver is self.host else self.server.wireguard.port
        wireguard = Endpoint(LOOPBACK, port)
        datagram = Datagram(kind, self.endpoint, wireguard, content, length)
        delay_s = self.host.network.delay_s + EXTRA_DELAY_S
        self.host.world.after(delay_s, self._deliver, receiver, datagram)

    def _deliver(self, receiver: Machine, datagram: Datagram) -> None:
        if self.is_open:
            receiver.receive(datagram)

    def close(self) -> None:
        self.is_open = False
        del self.host.tls_connections[self.endpoint]
        del self.server.tls_connections[self.endpoint]

    def break_off(self) -> None:
        """End the connection from outside, as a restart of the listener does."""
        self.close()
        fallback = self.host.agent.tls_fallback
        self.host.call(fallback.on_link_failed, self.link, "the connection has ended")


class TlsLinks:
    """The links of one run of an agent, as ``wgmap_agent.host.tls_links`` runs them."""

    def __init__(self, host: "Host") -> None:
        self._host = host
        self._links = frozenset[TlsLink]()

    def update(self, links: frozenset[TlsLink]) -> None:
        host = self._host
        for link in sorted(links - self._links):
            host.world.after(SETUP_ROUND_TRIPS * 2 * host.network.delay_s, self._connect, link)
        self._links = links
        for connection in list(host.tls_connections.values()):
            if connection.link not in links:
                connection.close()

    def _connect(self, link: TlsLink) -> None:
        if link not in self._links:
            return
        host = self._host
        fallback = host.agent.tls_fallback
        server = host.network.tls_listeners.get(link.address)
        if server is None or server.is_dead:
            host.call(fallback.on_link_failed, link, "Connection refused")
            return
        endpoint = Endpoint(LOOPBACK, next(host.world.serial_numbers))
        connection = Connection(link, host, server, endpoint, host.control.port)
        host.tls_connections[endpoint] = connection
        server.tls_connections[endpoint] = connection
        host.call(lambda _: fallback.on_link_opened(link, endpoint))
