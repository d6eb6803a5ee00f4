"""The control interface of a simulated host: a tunnel to each server, or none at all. No I/O."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv6Address
from typing import TypeAlias

from wgmap.addresses import Endpoint
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol import nat_probe, search
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.control.servers import Server, Servers
from wgmap_agent.core.types import Interface, ServerInfo
from wgmap_chaos.crowd import inner
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.tunnel import REKEY_AFTER_S, ControlTunnel

Address: TypeAlias = tuple[str, int]  # as sockets have it
# Sends a datagram. Arguments: the packed source address, the datagram, and its destination.
Send: TypeAlias = Callable[[bytes, bytes, Address], None]


@dataclass(slots=True)
class _Peer:
    control_address: IPv6Address
    tunnel: ControlTunnel
    address: Address | None = None  # on the underlay


class Tunnels:
    """The ``host.Interface`` with WireGuard."""

    def __init__(self, environment: Environment, send: Send, host: Host) -> None:
        self._environment = environment
        self._send = send
        self._host = host
        self._peers: dict[PublicKey, _Peer] = {}
        # The servers as of the last ``configure``, each with its endpoint and its resets.
        self._applied: list[tuple[Server, Endpoint | None, int]] = []
        for info in environment.servers:  # A mass start has no time for the key exchanges.
            self._add_peer(info)

    def configure(self, now: float, servers: Servers) -> None:
        """Add and remove tunnels to match the servers; reset those with a new ``resets``."""
        wanted = [(server, server.endpoint, server.resets) for server in servers.all]
        if wanted == self._applied:
            return
        resets = {server: count for server, _, count in self._applied}
        self._applied = wanted
        entries = servers.peers()
        for key in [key for key in self._peers if (Interface.CONTROL, key) not in entries]:
            self._peers.pop(key).tunnel.close()
        for server in servers.all:
            key = server.info.control_key
            peer = self._peers.get(key) or self._add_peer(server.info)
            peer.address = None if server.endpoint is None else _address_of(server.endpoint)
            peer.tunnel.keepalive_s = entries[Interface.CONTROL, key].keepalive_s
            if resets.get(server) != server.resets:
                peer.tunnel.reset(now)

    def send(self, now: float, server: IPv6Address, datagram: bytes) -> None:
        """Send a datagram to the LISP port of a server, through its tunnel."""
        own = self._host.identity.control_address
        for peer in self._peers.values():
            if peer.control_address == server:
                peer.tunnel.send(now, inner.datagram(own, server, (LISP_PORT, LISP_PORT), datagram))

    def send_outside(self, destination: Endpoint, datagram: bytes) -> None:
        """Send a NAT probe or the query of a search."""
        self._send(self._host.address.packed, datagram, _address_of(destination))

    def wake(self, now: float) -> None:
        """Send a keepalive through each tunnel, from the host's present address."""
        for peer in self._peers.values():
            peer.tunnel.send(now, b"")

    def close(self) -> None:
        """End all sessions, and send nothing until the next ``configure``."""
        self._applied = []
        for peer in self._peers.values():
            peer.tunnel.close()

    def receive(self, now: float, source: Address, datagram: bytes) -> bool:
        """Handle a datagram if it is from a server, and return whether it is."""
        if datagram[0] in {nat_probe.ANSWER, search.ANSWER}:
            self._host.on_outside_answer(now, datagram)
            return True
        peer = next((peer for peer in self._peers.values() if peer.address == source), None)
        if peer is None:
            return False
        packet = peer.tunnel.receive(now, datagram)
        if packet is not None:
            port, payload = inner.payload(packet) or (None, b"")
            lisp = payload if port == LISP_PORT else b""
            self._host.on_tunnel_datagram(now, peer.control_address, lisp)
        return True

    def spread_rekeys(self, now: float) -> None:
        """Bring the next handshake of each tunnel to a random phase."""
        for peer in self._peers.values():
            tunnel = peer.tunnel
            tunnel.rekey_by(now + self._environment.rng.uniform(-tunnel.keepalive_s, REKEY_AFTER_S))

    def expire(self, now: float) -> None:
        """Expire all sessions, as a long outage does."""
        for peer in self._peers.values():
            peer.tunnel.expire(now)

    def _add_peer(self, server: ServerInfo) -> _Peer:
        key = server.control_key
        tunnel = ControlTunnel(
            self._environment,
            self._host.identity.control_key,
            key,
            partial(self._transmit, key),
            partial(self._host.on_handshake, source=server.control_address),
        )
        self._peers[key] = _Peer(server.control_address, tunnel)
        return self._peers[key]

    def _transmit(self, key: PublicKey, datagram: bytes) -> None:
        if destination := self._peers[key].address:
            self._send(self._host.address.packed, datagram, destination)


class NoTunnels:
    """The ``host.Interface`` for one server with ``insecure_listen``.

    LISP messages come from the host's control address. A reset counts as an immediate handshake.
    """

    def __init__(self, environment: Environment, send: Send, host: Host) -> None:
        [server] = environment.servers
        self._timers = environment.timers
        self._send = send
        self._host = host
        self._server = server.control_address
        self._destination = server.endpoints[0].host, server.endpoints[0].port
        self._resets: int | None = None

    def configure(self, now: float, servers: Servers) -> None:
        """Report a handshake after the start, and after each reset."""
        if self._resets != servers.all[0].resets:
            self._resets = servers.all[0].resets
            self._timers.call_at(now, self._host.on_handshake, self._server)

    def send(self, _now: float, _server: IPv6Address, datagram: bytes) -> None:
        """Send a datagram to the server."""
        self._send(self._host.identity.control_address.packed, datagram, self._destination)

    def send_outside(self, destination: Endpoint, datagram: bytes) -> None:
        """Do nothing: such a server answers neither probes nor searches."""

    def wake(self, now: float) -> None:
        """Do nothing: the host's control address never changes."""

    def close(self) -> None:
        """Forget the handshake."""
        self._resets = None
        self._timers.cancel(self._host.on_handshake, self._server)

    def receive(self, now: float, _source: Address, datagram: bytes) -> bool:
        """Handle a datagram from the server, and return True."""
        self._host.on_tunnel_datagram(now, self._server, datagram)
        return True

    def spread_rekeys(self, now: float) -> None:
        """Do nothing: there are no sessions."""

    def expire(self, now: float) -> None:
        """Do nothing: there are no sessions."""


def _address_of(endpoint: Endpoint) -> Address:
    return str(endpoint.address), endpoint.port
