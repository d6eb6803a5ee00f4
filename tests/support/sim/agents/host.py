"""An agent's machine: a kernel, two WireGuard interfaces, a disk, an application and the agent."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from ipaddress import IPv6Address, ip_address, ip_network
from math import inf
from pathlib import Path
from typing import TypeVarTuple

import dns.name
from dns.message import Message
from dns.rdatatype import A, RdataType

from support.sim.agents import kernel
from support.sim.agents.application import Application
from support.sim.agents.keys import control_key_of, key_of
from support.sim.agents.loop import Loop
from support.sim.agents.network import Datagram, Machine, Network
from support.sim.agents.wireguard import Payload, WireGuardInterface
from wgmap.addresses import Endpoint, IPAddress, IPNetwork, prefix_to_bytes, relay_address
from wgmap.identifiers import TenantId
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.received import Received
from wgmap.protocol import checks, nat_probe, parts, search
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.dns import DNS_PORT, DOMAIN
from wgmap.protocol.trust import Credentials, Trust
from wgmap.wg.keys import PublicKey
from wgmap_agent.assignment.assignments import Assignments
from wgmap_agent.assignment.membership import Role
from wgmap_agent.config import Files
from wgmap_agent.core import packet as ip
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.control.name_queries import Question
from wgmap_agent.core.fair_queues import DataPortQueues
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import (
    CONTROL_PREFIX,
    ExitChoice,
    Identity,
    Interface,
    OutgoingProbe,
    PeerStatus,
    Saved,
    ServerInfo,
    Status,
)

DATA_PORT = 51820
CONTROL_PORT = 51822
FIRST_TRIAL_PORT = 33_000
OVERLAY = ip_network("10.66.0.0/16")
TTL_MINUTES = 60
HOSTS_PER_TENANT = 20  # Host 21 in tenant 1 has the overlay address of host 1 in tenant 0.
# The names of messages in ``Datagram.kind``, by their type.
LISP_LABELS = {1: "request", 3: "register", 5: "ack", 15: "heartbeat"}
DATA_PORT_KINDS = {
    0xE1: "early.packet",
    0xE2: "early.ack",
    0xE5: "early.sync",
    0xE6: "early.mtu",
    0xE7: "early.mtu_answer",
    0xEA: "early.offer",
    0xEB: "early.key",
    0xEC: "early.packet",
    0xFF: "opener",
    nat_probe.PROBE: "probe.request",
    search.QUERY: "search.query",
}
Arguments = TypeVarTuple("Arguments")


class Host(Machine):
    """Host N is called ``aN``, has the overlay address 10.66.N.1, and the Nth lowest data key.

    Attributes:
        prefixes: Its overlay prefixes. Like ``servers``, ``cluster_key`` and ``settings`` they are
            configuration, which the agent reads when it starts. An assignment replaces them.
        saved: The agent's state on the disk.
        credentials: Those on the disk, if it has joined with a signed invitation.
        data_secret: The private data key on the disk.
        clock_offset_s: The error of its wall clock, from the next start of the agent on.
        last_run_at: The modification time of its state file, as the next start finds it.
        dump_wait_s: The time from the agent's request for an interface dump until the dump is made.
        dump_age_s: The time from then until the agent gets it.
        interface_queue_s: The time that a routed packet waits in front of the data interface.
        message_cost_s: The time that the agent needs for each message from a peer. Later messages
            wait in the agent's queues meanwhile, as on an overloaded machine.
        server_byte_cost_s: Likewise, for each byte of a server's message.
        firewall_timeout_s: How long its own firewall admits a server's messages after a datagram to
            that server; None: it has no firewall.
    """

    def __init__(
        self,
        network: Network,
        number: int,
        addresses: tuple[IPAddress, ...],
        *,
        control_address: IPv6Address,
        servers: tuple[ServerInfo, ...],
        tenant: int = 0,
        cluster_key: ClusterKey | None = None,
        settings: Settings,
        check: "Callable[[Host], None]",
    ) -> None:
        """``check`` is called after the agent's events, to assert invariants."""
        super().__init__(network, f"a{number}", addresses)
        self.number = number
        self.tenant = tenant
        own_number = number - HOSTS_PER_TENANT * tenant
        self.eid = ip_address(f"10.66.{own_number % 256}.{1 + own_number // 256}")
        self.prefixes: tuple[IPNetwork, ...] = (ip_network(self.eid),)
        self.control_address = control_address
        self.servers = servers
        self.cluster_key = cluster_key
        self.settings = settings
        self.control_port = CONTROL_PORT  # as configured
        self.exit_node: ExitChoice | None = None
        self.reports = True  # Otherwise its agent ignores its assignment, as a hostile one would.
        self.has_group_address = False
        self.saved = Saved()
        self.credentials: Credentials | None = None
        self.data_secret = key_of(number)
        self.data_secret_written_at = 0.0
        self.control_secret = control_key_of(self.name)
        self.clock_offset_s = 0.0
        self.last_run_at = 0.0
        self.dump_wait_s = 0.0
        self.dump_age_s = 0.001
        self.interface_queue_s = 0.0
        self.message_cost_s = 0.0
        self.server_byte_cost_s = 0.0
        self.firewall_timeout_s: float | None = None
        self._tracked_at: dict[tuple[IPAddress, int], float] = {}  # by server and own port
        self._unread = DataPortQueues(Counter(), secret=b"")
        self.is_tampered_with = False  # The agent has not noticed a change of its interface yet.
        self.kernel = kernel.Kernel()
        self.data = WireGuardInterface(
            self, "data", self.data_key, DATA_PORT, self._on_tunnel_packet
        )
        self.control = WireGuardInterface(
            self, "ctl", self.control_secret.public, CONTROL_PORT, self._on_control_packet
        )
        self.app = Application(self.world, self.eid, self.route)
        self._trial_port = FIRST_TRIAL_PORT
        self._check = check
        self._loop: Loop | None = None
        self._last_received: Received | None = None  # by the agent, on the data port

    @property
    def data_key(self) -> PublicKey:
        """The public data key on the disk. During a rotation WireGuard still has the old one."""
        return self.data_secret.public

    @property
    def address(self) -> IPAddress:
        """The first underlay address."""
        return self.addresses[0]

    @property
    def endpoint(self) -> Endpoint:
        """The data port at the first underlay address."""
        return Endpoint(self.address, DATA_PORT)

    def identity(self) -> Identity:
        return Identity(
            tenant=TenantId(self.tenant),
            prefixes=self.prefixes,
            overlay=(OVERLAY,),
            control_address=self.control_address,
            data_key=self.data_key,
            data_port=DATA_PORT,
            servers=self.servers,
            ttl_minutes=TTL_MINUTES,
            cluster_key=self.cluster_key,
            is_exit=self.saved.is_exit and self.exit_node is None,
            exit_node=self.exit_node,
            group=self.saved.group,
        )

    def files(self) -> Files:
        """Return the files of a joined host that offers to route any network and be an exit."""
        server = self.servers[0]
        entry = {
            "name": server.name,
            "control_key": str(server.control_key),
            "endpoint": str(server.endpoints[0]),
            "control_address": str(server.control_address),
        }
        prefixes = [str(prefix) for prefix in sorted(self.prefixes, key=prefix_to_bytes)]
        agent = {
            "name": self.name,
            "tenant": f"t{self.tenant}" if self.tenant else "default",
            "instance_id": self.tenant,
            "prefixes": prefixes,
            "overlay": [str(OVERLAY)],
        }
        identity = {"agent": agent, "control": {"prefix": str(CONTROL_PREFIX)}, "server": [entry]}
        own = {"agent": {"managed_routes": True, "offer_exit": True}}
        return Files(Path("agent.toml"), own, identity)

    # The agent

    @property
    def is_running(self) -> bool:
        """Whether the agent runs."""
        return self._loop is not None

    @property
    def agent(self) -> Agent:
        """The core of the running agent. Pass its methods to ``call`` to have them take effect."""
        assert self._loop is not None, f"the agent of {self.name} is stopped"
        return self._loop.agent

    def call(self, method: Callable[[float, *Arguments], object], *arguments: *Arguments) -> None:
        """Call a method of the agent with the current time, and carry out the agent's output."""
        assert self._loop is not None
        self._loop.call(method, *arguments)

    def resolve(
        self, name: str, kind: RdataType = A, *, may_contact: bool = False
    ) -> list[Message | None]:
        """Resolve a peer's name. The returned list gets the response, or None after a timeout."""
        responses: list[Message | None] = []
        question = Question(dns.name.from_text(name, DOMAIN), kind, may_contact=may_contact)
        self.call(self.agent.names.ask, question, responses.append)
        return responses

    def on_servers(self, _openers: list[IPv6Address], /) -> None:
        """Handle news of the map servers, and openers. Only a gateway's host has a use for them."""

    def on_role(self, role: Role) -> None:
        """Take the agent's first or changed role. Only a ``Member`` acts on it."""

    def check_invariants(self) -> None:
        if self.is_running:
            self._check(self)

    def status(self) -> Status:
        return self.agent.status(self.world.now)

    def counter(self, name: str) -> int:
        return self.status().counters.get(name, 0)

    def peer(self, eid: IPAddress) -> PeerStatus | None:
        """Return the agent's status of the peer with an overlay address; None without a tunnel."""
        return self.agent.peer_status(self.world.now, eid)

    def tunnel_state(self, other: "Host") -> str | None:
        """Return the state of the tunnel to another host, as ``status`` shows it."""
        peer = self.peer(other.eid)
        return None if peer is None else peer.state

    # What can happen to a host

    def start(self) -> None:
        """Start the agent, or restart it if it runs. The kernel and the interfaces stay."""
        self.stop()
        problems = Problems()
        trust = Trust(self.credentials, self.control_secret.reveal()) if self.credentials else None
        self.reload(Assignments(self.files(), problems, trust), problems)

    def reload(self, assignments: Assignments, problems: Problems) -> None:
        """Replace the agent's core. The arguments are the state that its process keeps."""
        if self._loop is not None:
            self._loop.stop()
        self._loop = Loop(self, assignments, problems)
        self._loop.start()

    def stop(self) -> None:
        """Kill the agent. The kernel and the interfaces stay."""
        if self._loop is not None:
            self._loop.stop()
            self._loop = None

    def power_off(self) -> None:
        """Power the host off, so that it loses all state but its disk."""
        self.stop()
        self.is_connected = False
        self.has_group_address = False
        self.kernel = kernel.Kernel()
        self.data.remove_all_peers()
        self.control.remove_all_peers()

    def power_on(self) -> None:
        self.is_connected = True
        self.data.key = self.data_key
        self.start()

    def reboot(self, down_s: float = 0.0, new_key: int | None = None) -> None:
        """Power off and on again, optionally with the data key of another number."""
        self.power_off()
        if new_key is not None:
            self.data_secret = key_of(new_key)
        if down_s:
            self.world.after(down_s, self.power_on)
        else:
            self.power_on()

    def rotate(self, new_key: int) -> None:
        """Have the agent replace its data key by that of another number."""
        self.data_secret = key_of(new_key)
        self.data_secret_written_at = self.world.now
        if self.is_running:
            self.call(self.agent.rotate_key, self.data_secret)

    def move(self, *addresses: IPAddress | str) -> None:
        """Replace all underlay addresses."""
        for address in self.addresses:
            self.network.detach(address)
        self.addresses = tuple(map(ip_address, addresses))
        for address in self.addresses:
            self.network.attach(address, self)
        self.data.on_move()
        self.control.on_move()
        if self.is_running:
            self.call(self.agent.on_addresses, self.addresses)

    def set_group_address(self, *, has_address: bool) -> None:
        """Add or remove the floating address of its group, as VRRP does."""
        self.has_group_address = has_address
        if self.is_running:
            self.call(partial(self.agent.on_group_address, has_address=has_address))

    def flush_kernel(self) -> None:
        """Remove the agent's links, addresses and routes, as another program might."""
        self.kernel = kernel.Kernel()
        if self.is_running:
            self.call(self.agent.on_kernel_state, {}, kernel.KINDS)

    def flush_data_interface(self) -> None:
        """Remove all peers of the data interface. Only its next dump tells the agent."""
        self.data.remove_all_peers()
        self.is_tampered_with = True

    # Outgoing packets

    def route(self, packet: bytes) -> None:
        """Send an application's packet to the interface that the kernel chooses."""
        header = ip.read_header(packet)
        assert header is not None
        interface = self.kernel.interface_for(header.destination)
        if interface is None or len(packet) > self.kernel.mtu_for(header.destination):
            self.world.log(self.name, "cannot route", len(packet), "bytes to", header.destination)
        elif interface is Interface.DATA:
            payload = Payload(header.source, header.destination, packet)
            if self.interface_queue_s:
                self.world.after(self.interface_queue_s, self.data.send, payload)
            else:
                self.data.send(payload)
        elif self.is_running:
            self.call(self.agent.on_packet, packet)

    def send_through_tunnel(self, packet: bytes) -> None:
        """Pass a packet to the data interface, whatever the kernel would choose."""
        header = ip.read_header(packet)
        assert header is not None
        self.data.send(Payload(header.source, header.destination, packet))

    def send_lisp(self, server: IPv6Address, message: bytes) -> None:
        """Send a LISP message through the control tunnel."""
        label = "check" if message.startswith(checks.MESSAGE) else LISP_LABELS[message[0] >> 4]
        self.track(server)
        for datagram in parts.split(message):
            self.control.send(Payload(self.control_address, server, datagram, label))

    def send_dns(self, server: IPv6Address, query: bytes) -> None:
        """Send a DNS query through the control tunnel."""
        self.control.send(Payload(self.control_address, server, query, "name", DNS_PORT))

    def track(self, server: IPv6Address, port: int = LISP_PORT) -> None:
        """Record an outgoing datagram to a server in the firewall's connection tracking."""
        self._tracked_at[server, port] = self.world.now

    def send_from_data_port(
        self, destination: Endpoint, message: bytes, source: IPAddress | None = None
    ) -> None:
        """Send one of the agent's own messages. A reply leaves where its request arrived."""
        if self.data.is_dead:
            return
        last = self._last_received
        if source is None and last and last.source == destination:
            source = last.destination
        kind = DATA_PORT_KINDS.get(message[0], "early.other")
        self.send_udp(kind, DATA_PORT, destination, message, len(message), source=source)

    def send_trial_probes(self, probes: list[OutgoingProbe]) -> None:
        """Send NAT probes from a fresh UDP port."""
        self._trial_port += 1
        for source, server, data in probes:
            self.send_udp("probe.trial", self._trial_port, server, data, len(data), source=source)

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
        """Send a datagram over the underlay, or through a control tunnel if it is for a relay."""
        address = destination.address
        server = self.control.find_peer(address) if address.version == 6 else None
        if server is None:
            super().send_udp(kind, port, destination, content, length, source=source)
        elif not self.kernel.is_blocked(address):
            own = relay_address(server.key, self.control_address, TenantId(self.tenant))
            datagram = Datagram(kind, Endpoint(own, port), destination, content, length)
            self.control.send(Payload(own, address, datagram, "relay"))

    # Incoming packets

    def receive(self, datagram: Datagram) -> None:
        content = datagram.content
        if datagram.destination.port == self.control.port and not isinstance(content, bytes):
            self.control.receive(datagram)
        elif datagram.destination.port == self._trial_port and self.is_running:
            self.call(self.agent.dead_flows.on_answer, content)
        elif datagram.destination.port != DATA_PORT or self.data.is_dead:
            self.world.log(self.name, "does not listen at", datagram.destination)
        elif not isinstance(content, bytes):
            self.data.receive(datagram)
        elif len(content) <= 1:
            return  # The data port's filter drops an opener.
        else:
            is_busy = bool(self._unread)
            received = Received(content, datagram.source, datagram.destination.address)
            self._unread.add(self.world.now, received)
            if not is_busy:
                self._schedule_read()

    def deliver(self, packet: bytes) -> None:
        """Take a peer's packet from the data interface or from the agent."""
        self.app.receive(packet)

    def _schedule_read(self) -> None:
        if self.message_cost_s:
            self.world.at(self.world.now + self.message_cost_s, self._read_peer_message)
        else:
            self._read_peer_message()

    def _read_peer_message(self) -> None:
        received = self._unread.take(self.world.now)
        if received and self.is_running:
            self._last_received = received
            self.call(self.agent.on_peer_message, received.source, received.data)
        if self._unread:
            self._schedule_read()

    def _on_tunnel_packet(self, payload: Payload) -> None:
        assert isinstance(payload.content, bytes)
        self.deliver(payload.content)

    def _is_admitted(self, server: IPAddress, port: int = LISP_PORT) -> bool:
        age_s = self.world.now - self._tracked_at.get((server, port), -inf)
        return self.firewall_timeout_s is None or age_s < self.firewall_timeout_s

    def _on_control_packet(self, payload: Payload) -> None:
        if isinstance(payload.content, Datagram):
            self.receive(payload.content)
        elif self._loop is not None and payload.host_port == DNS_PORT:
            assert isinstance(payload.source, IPv6Address)
            self.call(self.agent.names.on_datagram, payload.source, payload.content)
        elif self._loop is not None and self._is_admitted(payload.source):
            assert isinstance(payload.source, IPv6Address)
            self._loop.on_control_datagram(payload.source, payload.content)
