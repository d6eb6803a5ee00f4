"""A map server for tests of agents, which runs in the test's event loop and so starts at once.

It is the real responder and state machine, behind a real WireGuard control interface in a
namespace. Commits take no time and the lease never ends, so a stall only delays its answers. It has
no relay and no DNS, and its peers may register any endpoint.
"""

import asyncio
import socket
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv6Address, ip_address

from msgspec.structs import replace

from support.builders import state_machine, tables
from support.builders.policies import policy_commands
from support.builders.state_machine import CONTROL, ORIGIN, Driver, prefix
from support.fakes.reflector import reflect
from support.netns import WIREGUARD_SOCKETS, Namespace, Netbed
from support.sim.registering import Registering
from support.waiting import wait_until
from wgmap.addresses import Endpoint, IPNetwork, control_address, prefix_to_bytes
from wgmap.clock import now
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.lisp.codec import TYPE_MAP_NOTIFY
from wgmap.lisp.messages import LISP_PORT
from wgmap.net import rawport, udp
from wgmap.protocol import nat_probe
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.responder.actions import Send
from wgmap_cluster.state.commands import Enrol, NewPeer
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.registration import sorted_mappings
from wgmap_cluster.state.rows import ServerEndpoint

OVERLAY = ("10.66.0.0/16", "10.77.0.0/16", "fd66::/64", "fd88::/16")
ANYWHERE = prefix("0.0.0.0/0"), prefix("::/0")


class MapServer:
    """A cluster of one map server, in a namespace.

    Attributes:
        push_delay_s: The extra delay of each Map-Notify.
        silent: Whether all datagrams to and from the responder are lost.
    """

    def __init__(self, bed: Netbed, namespace: Namespace, name: str, endpoint: Endpoint) -> None:
        self.name = name
        self.namespace = namespace
        self.endpoint = endpoint
        self.key = PrivateKey.generate()
        self.address = control_address(CONTROL, self.key.public)
        self.interface = bed.name(f"m{name[-1]}")
        self.push_delay_s = 0.0
        self.silent = False
        self._responder = Registering(self._found_cluster(), now())
        self._timer: asyncio.TimerHandle | None = None
        self._make_tunnel(bed)
        with namespace.entered():
            self._socket = udp.open_socket(self.address, LISP_PORT, self.interface)
            self._probe_sockets = [
                rawport.open_raw(family, endpoint.port, (nat_probe.PROBE,), 1 << 16)
                for family in (socket.AF_INET, socket.AF_INET6)
            ]

    def start(self) -> None:
        """Serve on the running loop."""
        asyncio.get_running_loop().add_reader(self._socket, self._drain)
        for raw in self._probe_sockets:
            asyncio.get_running_loop().add_reader(raw, self._answer_probe, raw)

    def close(self) -> None:
        """Stop serving."""
        asyncio.get_running_loop().remove_reader(self._socket)
        if self._timer is not None:
            self._timer.cancel()
        self._socket.close()
        for raw in self._probe_sockets:
            asyncio.get_running_loop().remove_reader(raw)
            raw.close()

    def enrol(self, name: str, control_key: PublicKey, prefixes: Iterable[IPNetwork]) -> None:
        """Enrol a peer before the server starts, and accept its control tunnel."""
        spec = PeerSpec(tuple(map(prefix_to_bytes, prefixes)), allowed_endpoints=ANYWHERE)
        self._responder.require(
            Enrol((NewPeer(name, DEFAULT_TENANT, spec, bytes(control_key)),), ORIGIN)
        )
        address = control_address(CONTROL, control_key)
        self._wg("peer", str(control_key), "allowed-ips", f"{address}/128")

    def set_policy(self, text: str) -> None:
        """Put a policy in force before the server starts."""
        self._responder.require(*policy_commands(text))

    def lose_subscriptions(self) -> None:
        """Drop all subscriptions, and tell no agent."""
        tables.lose_subscriptions(self._responder.service)

    def send_lisp(self, agent: IPv6Address, message: bytes) -> None:
        """Send a message that the test has made up to a control address, even while silent."""
        self._socket.sendto(message, (str(agent), LISP_PORT))

    def locators(self, agent: IPv6Address) -> set[str]:
        """Return the underlay addresses that the peer with a control address has registered."""
        state = self._responder.driver.machine.state
        return {
            str(ip_address(locator.address))
            for mapping in sorted_mappings(state, state.addresses[agent.packed])
            for locator in mapping.locators
        }

    def _found_cluster(self) -> Driver:
        row = replace(
            state_machine.server(1, self.name),
            control_key=bytes(self.key.public),
            control_address=self.address.packed,
            endpoints=(ServerEndpoint(str(self.endpoint.address), self.endpoint.port),),
        )
        overlay = tuple(map(prefix, OVERLAY))
        driver = Driver(founded=False)
        driver.done(replace(state_machine.bootstrap(), overlay=overlay, servers=(row,)))
        return driver

    def _make_tunnel(self, bed: Netbed) -> None:
        quiet = "WG_PROCESS_FOREGROUND=1"  # This keeps wireguard-go's banner out of test reports.
        bed.popen(self.namespace, "env", quiet, "wireguard-go", "-f", self.interface)
        path = WIREGUARD_SOCKETS / f"{self.interface}.sock"
        wait_until(path.exists, f"{self.interface} made")
        self._wg("listen-port", str(self.endpoint.port), "private-key", "/dev/stdin")
        namespace = self.namespace
        namespace.ip("addr", "add", f"{self.address}/128", "dev", self.interface, "nodad")
        namespace.ip("link", "set", self.interface, "up")
        namespace.ip("route", "add", str(CONTROL), "dev", self.interface)

    def _wg(self, *arguments: str) -> None:
        namespace = self.namespace
        secret = self.key.encode()
        script = f"echo {secret} | wg set {self.interface} {' '.join(arguments)}"
        namespace.run("sh", "-c", script)

    def _answer_probe(self, raw: socket.socket) -> None:
        with suppress(OSError):  # There may be no route back.
            probe = rawport.receive(raw)
            if not self.silent and (answer := reflect(self.key.public, probe.data, probe.source)):
                rawport.answer(raw, probe, self.endpoint.port, answer)

    def _drain(self) -> None:
        while True:
            try:
                datagram, sender = self._socket.recvfrom(65535)
            except (BlockingIOError, ConnectionError):
                return
            if not self.silent:
                self._responder.now = now()
                self._flush(self._responder.on_datagram(datagram, sender[:2]))

    def _on_timer(self) -> None:
        elapsed_s = now() - self._responder.now
        self._flush(self._responder.tick(elapsed_s))

    def _flush(self, messages: list[Send]) -> None:
        """Send the responder's messages, and set the timer for its next work."""
        loop = asyncio.get_running_loop()
        for message in messages:
            if self.push_delay_s and message.datagram[0] >> 4 == TYPE_MAP_NOTIFY:
                loop.call_later(self.push_delay_s, self._send, message)
            else:
                self._send(message)
        if self._timer is not None:
            self._timer.cancel()
        due = self._responder.service.next_tick(now())
        self._timer = loop.call_later(due - now(), self._on_timer)

    def _send(self, message: Send) -> None:
        if self.silent:
            return
        with suppress(OSError):  # A full or closed socket is like a loss in the network.
            for datagram in self._responder.service.split(message):
                self._socket.sendto(datagram, message.destination)
