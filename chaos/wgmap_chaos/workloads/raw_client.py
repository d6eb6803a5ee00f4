"""A client with real control tunnels that sends whatever its user builds, and follows no rules.

Attacks need it, because the crowd's hosts send only what an agent sends.
"""

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from random import SystemRandom

from wgmap.addresses import IPAddress, control_address
from wgmap.clock import now
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol import parts
from wgmap.wg.keys import PrivateKey
from wgmap_agent.core.schedule import NEVER
from wgmap_chaos.crowd import inner
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.crowd.tunnel import ControlTunnel
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.topology import CONTROL_PREFIX

SILENT_S = 1.0  # without a reply for this long, the server may have rebooted
RETRY_S = 0.5  # between two initiations


@dataclass(frozen=True, slots=True)
class RawIdentity:
    """The name, addresses and key of a raw client."""

    name: str
    eid: IPAddress
    underlay: IPAddress  # the address that it registers
    key: PrivateKey = field(default_factory=PrivateKey.generate)
    tenant: TenantId = DEFAULT_TENANT

    @property
    def control(self) -> IPv6Address:
        """The client's address in the control tunnels."""
        return control_address(CONTROL_PREFIX, self.key.public)


class RawTunnel:
    """The crowd's tunnel to one server, without timers. It passes outgoing datagrams to ``send``.

    A message that finds the server silent starts a handshake, far sooner than WireGuard would.
    """

    def __init__(
        self,
        own: PrivateKey,
        address: IPv6Address,
        server: ServerEndpoint,
        send: Callable[[bytes, tuple[str, int]], None],
    ) -> None:
        self.server = server
        self._address = address
        self._send = send
        self._reassembly = parts.Reassembly()
        environment = Environment(rng=SystemRandom())
        self._tunnel = ControlTunnel(environment, own, server.key, self._transmit, self._on_heard)
        self._reset_at = -NEVER

    def send(self, data: bytes, port: int = LISP_PORT) -> None:
        """Send a message to a port of the server, after a handshake where one is due."""
        ports = LISP_PORT, port
        for datagram in parts.split(data) if port == LISP_PORT else [data]:
            self.send_packet(inner.datagram(self._address, self.server.control, ports, datagram))

    def send_packet(self, packet: bytes) -> None:
        """Send any IP packet, after a handshake where one is due."""
        time = now()
        if time >= self._reset_at:
            self._tunnel.close()
            self._reset_at = time + RETRY_S
        self._reset_at = min(self._reset_at, time + SILENT_S)
        self._tunnel.send(time, packet)

    def receive(self, datagram: bytes) -> bytes | None:
        """Process a datagram from the server; return any LISP message that it completes."""
        packet = self._tunnel.receive(now(), datagram) if datagram else None
        if packet is None:
            return None
        self._on_heard(now())
        port, payload = inner.payload(packet) or (None, b"")
        return self._reassembly.add(payload, self.server.control) if port == LISP_PORT else None

    def _transmit(self, datagram: bytes) -> None:
        self._send(datagram, self.server.endpoint)

    def _on_heard(self, _now: float) -> None:
        self._reset_at = NEVER


class RawClient:
    """A socket with a tunnel to each server. A subclass sends, and handles what arrives."""

    def __init__(
        self, identity: RawIdentity, netns: str, servers: Iterable[ServerEndpoint]
    ) -> None:
        """Open its socket in a namespace; nothing is sent yet."""
        self.identity = identity
        self._socket = socket_in(netns, socket.AF_INET)
        self._socket.bind(("0.0.0.0", 0))
        self._tunnels: dict[tuple[str, int], RawTunnel] = {}
        self.set_servers(servers)
        asyncio.get_running_loop().add_reader(self._socket, self._on_datagrams)

    def close(self) -> None:
        """Close the socket."""
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def set_servers(self, servers: Iterable[ServerEndpoint]) -> None:
        """Set the map servers; tunnels to unchanged servers are kept."""
        old = self._tunnels
        self._tunnels = {}
        for server in servers:
            tunnel = old.get(server.endpoint)
            if tunnel is None or tunnel.server != server:
                tunnel = RawTunnel(self.identity.key, self.identity.control, server, self._send)
            self._tunnels[server.endpoint] = tunnel

    def broadcast(self, data: bytes) -> None:
        """Send a datagram through each tunnel, after a handshake where one is due."""
        for tunnel in self._tunnels.values():
            tunnel.send(data)

    def _send(self, data: bytes, endpoint: tuple[str, int]) -> None:
        with suppress(OSError):  # the same as a packet lost in transit
            self._socket.sendto(data, endpoint)

    def _on_datagrams(self) -> None:
        for _ in range(64):
            try:
                data, source = self._socket.recvfrom(65535)
            except BlockingIOError:
                return
            except OSError:
                continue  # an ICMP error of something sent before
            tunnel = self._tunnels.get(source)
            if tunnel is not None:
                self._on_datagram(tunnel, data)

    def _on_datagram(self, tunnel: RawTunnel, data: bytes) -> None:
        message = tunnel.receive(data)
        if message is not None:
            self._on_message(message)

    def _on_message(self, data: bytes) -> None:
        """Handle a LISP message from a server. By default it is ignored."""
