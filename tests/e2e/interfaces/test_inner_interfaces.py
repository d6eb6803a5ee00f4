"""Walks the tables "Control tunnel" and "Server" of docs/internals/packet-filter.md, cell by cell.

Every interface of the host is a TUN device. The kernel has dealt with a packet when the write
returns, so nothing waits. The host forwards, and without rules every packet passes.
"""

import fcntl
import itertools
import os
import socket
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from ipaddress import IPv6Address, ip_network
from typing import TypeAlias
from unittest import mock

import pytest

from support.netns import Namespace, netbed
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import Endpoint, relay_address
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.nftables.syntax import base_chain
from wgmap.net.nftables.text_rules import twinned
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey
from wgmap_agent.config import AgentConfig
from wgmap_agent.host.firewall.control import CONTROL_CHAINS, control_chains
from wgmap_agent.host.firewall.table import Table
from wgmap_cluster.config import CONTROL_PORT, MESH_PORT, RAFT_PORT, ControlSection
from wgmap_cluster.interfaces.firewall import Firewall
from wgmap_cluster.interfaces.setup import TunnelSpec

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]

KEY = PrivateKey.generate()  # of the server
AGENT = IPv6Address("fd77:676d:6170::a")
ADDRESSES = {
    "agent": AGENT,
    "server": IPv6Address("fd77:676d:6170::1"),
    "relay": relay_address(KEY.public, AGENT),
    "far_relay": relay_address(KEY.public, AGENT + 1),
    "mesh": IPv6Address("fd77:676d:6d65::1"),
    "far_mesh": IPv6Address("fd77:676d:6d65::2"),
    "public": IPv6Address("2001:db8::1"),
    "neighbour": IPv6Address("2001:db8::2"),
}
UIDS = {"root": 0, "daemon": 1, "user": 65534}
DATA_PORT = 51820
OTHER_PORT = 40000
SYN = 0x02
ACK = 0x10
IP_FREEBIND = 15  # linux/in.h; it requires no privilege
TUNSETIFF = 0x400454CA  # linux/if_tun.h
TUN_WITHOUT_HEADER = 0x1001
Cells: TypeAlias = set[tuple[str, ...]]  # interface or user, source, destination, kind of packet


def udp(source_port: int, port: int) -> tuple[int, bytes]:
    return socket.IPPROTO_UDP, struct.pack("!HHHH", source_port, port, 8, 1)


def tcp(source_port: int, port: int, flags: int) -> tuple[int, bytes]:
    return socket.IPPROTO_TCP, struct.pack("!HH8xBB6x", source_port, port, 5 << 4, flags)


ARRIVING = {  # protocol and payload
    "lisp": udp(LISP_PORT, LISP_PORT),
    "gateway": udp(LISP_PORT, GATEWAY_PORT),
    "data": udp(DATA_PORT, DATA_PORT),
    "query": udp(OTHER_PORT, 53),
    "answer": udp(53, OTHER_PORT),
    "udp": udp(OTHER_PORT, 111),
    "raft": tcp(OTHER_PORT, RAFT_PORT, SYN),
    "raft_reply": tcp(RAFT_PORT, OTHER_PORT, SYN | ACK),
    "ssh": tcp(RAFT_PORT, 22, SYN),
    "ping": (socket.IPPROTO_ICMPV6, b"\x80" + bytes(7)),
    "icmp_error": (socket.IPPROTO_ICMPV6, b"\x02" + bytes(7)),
    "gre": (socket.IPPROTO_GRE, bytes(8)),
}
SENT = {  # UDP: source port, destination port, first bytes
    "query": (OTHER_PORT, 53, b"\4\0\0\0"),
    "handshake": (DATA_PORT, DATA_PORT, b"\1\0\0\0"),
    "data": (DATA_PORT, DATA_PORT, b"\4\0\0\0"),
}
ANY_ARRIVING = " ".join(ARRIVING)
ANY_SENT = " ".join(SENT)


def cells(*rows: tuple[str, str, str, str]) -> Cells:
    """Return all combinations of the words in each row's columns."""
    return {cell for row in rows for cell in itertools.product(*map(str.split, row))}


def read_all(read: Callable[[int], bytes]) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        while True:
            yield read(2000)


def udp_socket(user: str) -> socket.socket:
    """Return a socket that belongs to a user, as ``meta skuid`` sees it."""
    os.seteuid(UIDS[user])
    try:
        return socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    finally:
        os.seteuid(0)


class Host:
    """The namespace of the calling thread, into which a test writes packets."""

    def __init__(self, namespace: Namespace, stack: ExitStack) -> None:
        self.namespace = namespace
        self._stack = stack
        self._tuns: dict[str, int] = {}
        self._addresses: list[str] = []
        self._serials = itertools.count()
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._receivers = {
            protocol: stack.enter_context(socket.socket(socket.AF_INET6, kind, protocol))
            for protocol in dict(ARRIVING.values())
        }
        namespace.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
        self.add_interface("uplink", {"public": "neighbour"})

    def add_interface(self, name: str, ends: Mapping[str, str]) -> None:
        """Add an interface. ``ends`` has its addresses, each with one that lies behind it."""
        tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self._stack.callback(os.close, tun)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", name.encode(), TUN_WITHOUT_HEADER))
        self._tuns[name] = tun
        self.namespace.ip("link", "set", name, "up")
        for own, far in ends.items():
            self.namespace.ip("addr", "add", str(ADDRESSES[own]), "dev", name, "nodad")
            self.namespace.ip("route", "add", str(ADDRESSES[far]), "dev", name)
            # The kernel adds the route of a new address in the background.
            local_route = "-6", "route", "show", "table", "local", str(ADDRESSES[own])
            wait_until(partial(self.namespace.ip, *local_route), "the address is in use")
            self._addresses += own, far

    def write(self, interface: str, addresses: bytes, protocol: int, payload: bytes) -> None:
        header = struct.pack("!IHBB", 6 << 28, len(payload), protocol, 64)
        os.write(self._tuns[interface], header + addresses + payload)

    def delivered(self, protocol: int) -> list[bytes]:
        return list(read_all(self._receivers[protocol].recv))

    def admits(self, interface: str, source: str, destination: str, kind: str) -> bool:
        """Return whether a packet from an interface is delivered or forwarded."""
        protocol, payload = ARRIVING[kind]
        addresses = ADDRESSES[source].packed + ADDRESSES[destination].packed
        payload += next(self._serials).to_bytes(4)
        # The last two bytes make the checksum right (RFC 8200, section 8.1).
        total = int.from_bytes(addresses + payload) + len(payload) + 2 + protocol
        payload += (-total % 0xFFFF).to_bytes(2)
        self.write(interface, addresses, protocol, payload)
        passed = self.delivered(protocol)
        for tun in self._tuns.values():
            passed += (packet[40:] for packet in read_all(partial(os.read, tun)))
        return payload in passed

    def sends(self, user: str, source: str, destination: str, kind: str) -> bool:
        """Return whether a user may send a datagram."""
        source_port, port, data = SENT[kind]
        with udp_socket(user) as sender, suppress(PermissionError):
            sender.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
            sender.bind((str(ADDRESSES[source]), source_port))
            sender.sendto(data, (str(ADDRESSES[destination]), port))
            return True
        return False

    def arrivals(self, sources: Mapping[str, str]) -> Cells:
        """Return the documented table's cells for these interfaces and their possible sources."""
        destinations = " ".join(self._addresses)
        return cells(*((*way, destinations, ANY_ARRIVING) for way in sources.items()))

    def admitted(self, tried: Cells) -> Cells:
        return {cell for cell in tried if self.admits(*cell)}

    def sent(self) -> Cells:
        tried = itertools.product(UIDS, self._addresses, self._addresses, SENT)
        return {cell for cell in tried if self.sends(*cell)}


@pytest.fixture
def host() -> Iterator[Host]:
    with netbed("ii") as bed, ExitStack() as stack:
        namespace = bed.namespace("h")
        stack.enter_context(namespace.entered())
        yield Host(namespace, stack)


def agent_rules(
    interface: str = "tunnel", *, is_gateway: bool = False, is_signed: bool = False
) -> str:
    server = {"name": "ms1", "control_key": KEY.public, "endpoint": "192.0.2.1"}
    config = AgentConfig.model_validate(
        {
            "agent": {
                "name": "a1",
                "prefixes": ["10.66.0.1"],
                "overlay": ["10.66.0.0/16"],
                "signed": is_signed,
            },
            "control": {"interface": interface},
            "gateway": {"key_file": "gateway.key"} if is_gateway else {},
            "server": [server | {"control_address": str(ADDRESSES["server"])}],
        }
    )
    with mock.patch("os.geteuid", return_value=UIDS["daemon"]):
        return control_chains(config, AGENT, [KEY.public])


@pytest.fixture
def agent_table(host: Host) -> Iterator[Table]:
    host.add_interface("tunnel", {"agent": "server", "relay": "far_relay"})
    with closing(Table("tun", "data")) as table:
        yield table


@pytest.mark.parametrize("ports", ["lisp", "lisp gateway"])
def test_the_control_tunnels_rules_match_the_documented_table(
    host: Host, agent_table: Table, ports: str
) -> None:
    everybody = "agent server relay far_relay public neighbour"
    # WireGuard lets no other source out of a tunnel.
    tried = host.arrivals({"tunnel": "server far_relay", "uplink": everybody})
    assert host.admitted(tried) == tried
    agent_table.write_rules(agent_rules(is_gateway="gateway" in ports))
    assert host.admitted(tried) == cells(
        ("tunnel", "server", "agent", ports),
        ("tunnel", "far_relay", "relay", "data"),
        ("tunnel", "server far_relay", "agent relay", "ping"),
        ("uplink", "public neighbour", "public neighbour", ANY_ARRIVING),
    )
    assert host.sent() == cells(
        ("root daemon", everybody, everybody, ANY_SENT),
        ("user", "relay far_relay public neighbour", "far_relay", "data"),
        ("user", "public neighbour", "public", ANY_SENT),
        ("user", everybody, "neighbour", ANY_SENT),
    )
    assert "ct" not in host.namespace.run("nft", "list ruleset").split()


def test_only_an_outgoing_request_of_the_daemon_opens_its_port_for_replies(
    host: Host, agent_table: Table
) -> None:
    agent_table.write_rules(agent_rules())
    for user, is_open in (("user", False), ("daemon", True)):
        host.sends(user, "agent", "server", "query")
        assert host.admits("tunnel", "server", "agent", "answer") == is_open
    assert not host.admits("tunnel", "far_relay", "agent", "answer")


def test_a_signed_host_sends_only_its_tunnels_to_a_relay(host: Host, agent_table: Table) -> None:
    for is_signed in (False, True):
        agent_table.write_rules(agent_rules(is_signed=is_signed))
        assert host.sends("root", "relay", "far_relay", "query") != is_signed
        assert host.sends("daemon", "relay", "far_relay", "handshake")
        assert host.sends("daemon", "agent", "server", "query")


def test_no_message_follows_a_route_to_the_uplink(host: Host, agent_table: Table) -> None:
    host.namespace.ip("route", "replace", str(ADDRESSES["server"]), "dev", "uplink")
    for rules, passes in ((None, True), (agent_rules(), False)):
        agent_table.write_rules(rules)
        assert host.sends("daemon", "agent", "server", "query") == passes
        assert host.sends("daemon", "public", "server", "query") == passes


def test_the_twin_table_guards_the_control_tunnel_after_an_nftables_flush(
    host: Host, agent_table: Table
) -> None:
    agent_table.write_rules(agent_rules() + twinned(*CONTROL_CHAINS))
    host.namespace.run("nft", "flush ruleset")
    assert host.admits("tunnel", "server", "agent", "lisp")
    assert not host.admits("tunnel", "server", "agent", "ssh")
    assert not host.sends("user", "agent", "server", "query")


def test_no_fragment_is_stored_even_with_connection_tracking(
    host: Host, agent_table: Table
) -> None:
    tracking = base_chain(
        "tracking", "input", "filter", "ct state new accept", comment="uses conntrack"
    )
    first_fragment = struct.pack("!BxHI", socket.IPPROTO_UDP, 1, 7) + ARRIVING["lisp"][1]
    last_fragment = struct.pack("!BxHI", socket.IPPROTO_UDP, 8, 7) + bytes(8)
    addresses = ADDRESSES["server"].packed + AGENT.packed
    for rules, is_stored in ((agent_rules(), False), ("", True)):
        agent_table.write_rules(rules + tracking)
        host.write("tunnel", addresses, socket.IPPROTO_FRAGMENT, first_fragment)
        host.write("tunnel", addresses, socket.IPPROTO_FRAGMENT, last_fragment)
        assert bool(host.delivered(socket.IPPROTO_UDP)) == is_stored


async def test_the_traffic_of_any_user_can_be_relayed(backend: Backend) -> None:
    """A data tunnel runs inside the control tunnel. Only the kernel's keeps the packets' owner."""
    keys = [PrivateKey.generate(), PrivateKey.generate()]
    relays = ADDRESSES["relay"], ADDRESSES["far_relay"]
    with netbed("ii") as bed:
        ends = bed.namespace("a"), bed.namespace("b")
        links = bed.veth(*ends, [f"{relays[0]}/64"], [f"{relays[1]}/64"])
        for own, namespace in enumerate(ends):
            # Like a tunnel, the link needs no neighbour discovery.
            namespace.ip("link", "set", links[own], "address", "02:00:00:00:00:01", "arp", "off")
            with namespace.entered():
                device = await backend.open(bed.name(f"w{own}"))
            endpoint = Endpoint(relays[1 - own], DATA_PORT)
            peer = PeerConfig(keys[1 - own].public, endpoint, (ip_network("fd66::/64"),))
            await device.configure(InterfaceConfig(keys[own], listen_port=DATA_PORT, peers=(peer,)))
            await device.close()
            namespace.ip("addr", "add", f"fd66::{own + 1}/64", "dev", device.name, "nodad")
            namespace.ip("link", "set", device.name, "up")
        ends[0].run("nft", f"table inet agent {{ {agent_rules(links[0], is_signed=True)} }}")
        with ends[1].entered():
            receiver = udp_socket("root")
        with receiver, ends[0].entered(), udp_socket("user") as sender:
            receiver.bind(("fd66::2", 0))
            receiver.settimeout(TIMEOUT_S)
            # A packet that waits for the handshake loses its owner, so only the second one has it.
            for data in (b"first", b"second"):
                sender.sendto(data, receiver.getsockname())
                assert receiver.recv(64) == data


async def test_a_servers_rules_match_the_documented_table(host: Host) -> None:
    """``test_firewall`` has the row of the relay."""
    host.add_interface("tunnel", {"server": "agent"})
    host.add_interface("mesh", {"mesh": "far_mesh"})
    everybody = "server agent mesh far_mesh public neighbour"
    sources = {"tunnel": "agent relay", "mesh": "far_mesh", "uplink": f"{everybody} relay"}
    tried = host.arrivals(sources)
    assert host.admitted(tried) == tried
    control = TunnelSpec("tunnel", KEY, CONTROL_PORT, ADDRESSES["server"])
    mesh = TunnelSpec("mesh", KEY, MESH_PORT, ADDRESSES["mesh"])
    with mock.patch("os.geteuid", return_value=UIDS["daemon"]):
        firewall = Firewall(ControlSection(), control, mesh, RAFT_PORT)
    with closing(firewall):
        await firewall.apply()
    assert host.admitted(tried) == cells(
        ("tunnel", "agent", "server", "lisp query ping"),
        ("mesh", "far_mesh", "mesh", "raft raft_reply ping"),
        ("uplink", "public neighbour", "public neighbour", ANY_ARRIVING),
    )
    assert host.sent() == cells(
        ("root daemon", everybody, everybody, ANY_SENT),
        ("user", "public neighbour", "public", ANY_SENT),
        ("user", everybody, "neighbour", ANY_SENT),
    )
    assert "ct" not in host.namespace.run("nft", "list ruleset").split()
