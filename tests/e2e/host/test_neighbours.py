"""The agent's anti-spoofing rules against packets that a neighbour on the underlay has crafted."""

import itertools
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from ipaddress import IPv6Address, ip_address, ip_network
from typing import NamedTuple

import pytest

from support.builders.forged_packets import udp6_frame
from support.netns import Namespace, netbed, taken
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import Endpoint
from wgmap.net import rawport
from wgmap.net.nftables.text_rules import twinned
from wgmap_agent.core.types import Interface
from wgmap_agent.host.dataport import DataPort
from wgmap_agent.host.firewall import border, chains
from wgmap_agent.host.firewall.table import Table

pytestmark = [pytest.mark.netns, pytest.mark.guarantee]

DATA_PORT = 51820
CONTROL_PORT = 51822
SERVICE_PORT = 2049
MTU = 1420
NAMES = {interface: f"wgm-{interface}" for interface in Interface}
OVERLAY = ip_network("10.66.0.0/16"), ip_network("fd66::/32")
LOCAL = ip_network("10.66.9.0/24"), ip_network("fd66:0:9::/64")
OWN = ip_network("10.66.1.1"), ip_network("fd66::1")
BORDER = border.Border(
    data=NAMES[Interface.DATA],
    inner=[NAMES[Interface.CONTROL]],
    containers=(),
    overlay=OVERLAY,
    routed=OVERLAY,
    served=OWN,
    shared=(),
    internet=(),
    closed=(),
    addresses=OWN,
    networks=(),
    offered=(),
    local=LOCAL,
    hidden=(),
    ports=(DATA_PORT, CONTROL_PORT),
    fwmark=1,
    user=0,
)
UDP_HEADER = struct.Struct("!HHHH")
EARLY = b"\xe1" + bytes(39)


class Addresses(NamedTuple):
    """The addresses of one family."""

    family: socket.AddressFamily
    host: str
    neighbour: str
    peer: str  # in the overlay
    local: str  # in a part of the overlay that the host's file keeps local


IPV4 = Addresses(socket.AF_INET, "192.0.2.1", "192.0.2.2", "10.66.2.1", "10.66.9.2")
IPV6 = Addresses(socket.AF_INET6, "2001:db8::1", "2001:db8::2", "fd66::2", "fd66:0:9::2")


class Link(NamedTuple):
    host: Namespace
    neighbour: Namespace


@pytest.fixture(scope="module")
def link() -> Iterator[Link]:
    """Return a host with the agent's rules and no reverse path filter, and its neighbour."""
    with netbed("wn") as bed:
        link = Link(bed.namespace("h"), bed.namespace("n"))
        port, _ = bed.veth(
            *link,
            [f"{IPV4.host}/24", f"{IPV6.host}/64"],
            [f"{IPV4.neighbour}/24", f"{IPV6.neighbour}/64"],
        )
        link.host.run("sysctl", "-w", *(f"net.ipv4.conf.{x}.rp_filter=0" for x in ("all", port)))
        with link.host.entered(), closing(Table("tun", "data")) as table:
            table.write_rules(border.chains(BORDER) + chains.message_chains(NAMES, DATA_PORT, MTU))
        yield link


def bound(namespace: Namespace, family: int, address: str, port: int = 0) -> socket.socket:
    """Return a UDP socket that is bound to any address, forged or not."""
    with namespace.entered():
        sock = socket.socket(family, socket.SOCK_DGRAM)
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
    sock.bind((address, port))
    sock.settimeout(TIMEOUT_S)
    return sock


@pytest.mark.parametrize("addresses", [IPV4, IPV6], ids=["ipv4", "ipv6"])
@pytest.mark.parametrize("port", [SERVICE_PORT, DATA_PORT, CONTROL_PORT])
def test_an_underlay_neighbour_cannot_spoof_a_peer(
    link: Link, addresses: Addresses, port: int
) -> None:
    """Only the tunnels' packets may come from the overlay's addresses, in several fragments too."""
    sources = addresses.peer, addresses.local, addresses.neighbour
    expected = set(sources[1:] if port == SERVICE_PORT else sources)
    with bound(link.host, addresses.family, addresses.host, port) as receiver:
        for source in (str(OWN[addresses is IPV6][0]), *sources):
            with bound(link.neighbour, addresses.family, source) as sender:
                sender.sendto(bytes(2000), (addresses.host, port))
        assert {receiver.recvfrom(1)[1][0] for _ in expected} == expected


@pytest.mark.parametrize("addresses", [IPV4, IPV6], ids=["ipv4", "ipv6"])
def test_an_nftables_flush_lets_no_underlay_neighbour_spoof_a_peer(addresses: Addresses) -> None:
    """Nothing repairs the table here, so only its owned twin can drop the forged packet."""
    with netbed("wf") as bed:
        host, neighbour = bed.namespace("h"), bed.namespace("n")
        length = 24 if addresses is IPV4 else 64
        ends = [f"{addresses.host}/{length}"], [f"{addresses.neighbour}/{length}"]
        port, _ = bed.veth(host, neighbour, *ends)
        host.run("sysctl", "-w", *(f"net.ipv4.conf.{x}.rp_filter=0" for x in ("all", port)))
        neighbour.run("ping", "-c1", "-W60", addresses.host)  # Packets now keep their order.

        def first_source() -> str:
            with bound(host, addresses.family, addresses.host) as receiver:
                for source in (addresses.peer, addresses.local):
                    with bound(neighbour, addresses.family, source) as sender:
                        sender.sendto(b"?", receiver.getsockname())
                return str(receiver.recvfrom(1)[1][0])

        with host.entered(), closing(Table("tun", "data")) as table:
            table.write_rules(border.chains(BORDER) + twinned(*border.BASE_CHAINS))
            assert first_source() == addresses.local
            count, [sample] = table.read_drops()
            note = sample.note()
            assert count == 1, "the table comes before its twin, and keeps the record"
            assert f"from {addresses.peer} to {addresses.host}" in note.what
            assert f"arrive on {port}," in note.what
            assert "bridge-nf-call-iptables" in note.fix
            host.run("nft", "flush ruleset")
            assert first_source() == addresses.local
            table.write_rules(None)
            assert first_source() == addresses.peer, "the twin goes with its table"


def test_an_underlay_neighbour_cannot_spoof_a_peer_with_an_ipv4_mapped_address(link: Link) -> None:
    with link.neighbour.entered():
        raw = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW)
    service = Endpoint(ip_address(IPV6.host), SERVICE_PORT)
    with raw, bound(link.host, socket.AF_INET6, "::", SERVICE_PORT) as receiver:
        for source in (f"::ffff:{IPV4.peer}", IPV6.neighbour):
            packet = rawport.build_packet(Endpoint(IPv6Address(source), 9), service, b"?")
            raw.sendto(packet, (IPV6.host, 0))
        assert receiver.recvfrom(1)[1][0] == IPV6.neighbour


@pytest.mark.parametrize(
    ("addresses", "kind"), [(IPV4, 3), (IPV6, 1), (IPV6, 100)], ids=["ipv4", "ipv6", "unassigned"]
)
def test_an_underlay_neighbour_cannot_forge_icmp_errors_about_tunnel_traffic(
    link: Link, addresses: Addresses, kind: int
) -> None:
    is_ipv6 = addresses is IPV6
    protocol = socket.IPPROTO_ICMPV6 if is_ipv6 else socket.IPPROTO_ICMP
    header = bytes((kind, 0, 0, 0, 0, 0, 0, 0))
    quotes = {
        b"to a peer": (addresses.host, addresses.peer),
        b"through an exit": (str(OWN[is_ipv6][0]), addresses.neighbour),
        b"honest": (addresses.host, addresses.local),
    }
    with link.host.entered():
        receiver = socket.socket(addresses.family, socket.SOCK_RAW, protocol)
    with link.neighbour.entered():
        sender = socket.socket(addresses.family, socket.SOCK_RAW, protocol)
    with receiver, sender:
        receiver.settimeout(TIMEOUT_S)
        for label, ends in quotes.items():
            source, destination = (Endpoint(ip_address(end), 9) for end in ends)
            quote = rawport.build_packet(source, destination, label)
            sender.sendto(header + quote, (addresses.host, 0))
        while not (error := receiver.recv(200)).endswith(tuple(quotes)):
            pass  # Neighbour discovery arrives here too.
        assert error.endswith(b"honest")


def test_a_later_fragment_does_not_pass_for_a_packet_of_wireguard() -> None:
    """The rules here read the port as Linux 6.1 does: after the IP header, even in a fragment."""
    rules = border.chains(BORDER).replace("udp dport {", "@nh,176,16 {")
    own = str(OWN[0][0])
    with netbed("wl") as bed:
        host = bed.namespace("h")
        neighbour = bed.namespace("n")
        bed.veth(host, neighbour, [f"{own}/16"], [f"{IPV4.peer}/16"])
        with host.entered(), closing(Table("tun", "data")) as table:
            table.write_rules(rules)
            with neighbour.entered(), socket.socket(type=socket.SOCK_DGRAM) as sender:
                sender.sendto(DATA_PORT.to_bytes(2) * 1000, (own, SERVICE_PORT))
            wait_until(lambda: table.read_drops()[0] == 2, "both fragments are dropped")


def assert_next_message_is_honest(link: Link, addresses: Addresses, port: DataPort) -> None:
    with bound(link.neighbour, addresses.family, addresses.neighbour, 7) as sender:
        sender.sendto(EARLY, (addresses.host, DATA_PORT))
    message, source, _ = taken(lambda: rawport.receive(port.socket), "a message")
    assert (source, len(message)) == (Endpoint(ip_address(addresses.neighbour), 7), len(EARLY))


@pytest.mark.parametrize("addresses", [IPV4, IPV6], ids=["ipv4", "ipv6"])
def test_a_false_udp_length_does_not_evade_the_limits(link: Link, addresses: Addresses) -> None:
    with link.host.entered():
        port = DataPort(addresses.family, DATA_PORT, mark=0)
    with link.neighbour.entered():
        raw = socket.socket(addresses.family, socket.SOCK_RAW, socket.IPPROTO_UDP)
    with closing(port), raw:
        if addresses is IPV6:
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, 6)
        header = UDP_HEADER.pack(9, DATA_PORT, UDP_HEADER.size + len(EARLY), 0)
        raw.sendto(header + EARLY + bytes(9000), (addresses.host, 0))
        assert_next_message_is_honest(link, addresses, port)


def test_a_tiny_first_fragment_does_not_evade_the_limits(link: Link) -> None:
    """The rules see IPv6 fragments one by one, and this first one ends before the message type."""
    message = EARLY + bytes(2000)
    with link.neighbour.entered():
        raw = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_FRAGMENT)
    with link.host.entered():
        port = DataPort(socket.AF_INET6, DATA_PORT, mark=0)
    source = IPv6Address(IPV6.neighbour), 9
    destination = IPv6Address(IPV6.host), DATA_PORT
    datagram = udp6_frame((b"", b""), source, destination, message)[-len(message) - 8 :]
    with closing(port), raw:
        for start, end in itertools.pairwise((0, 8, 1200, len(datagram))):
            has_more = end < len(datagram)
            header = struct.pack("!BxHI", socket.IPPROTO_UDP, start + has_more, 1)  # RFC 8200, 4.5
            raw.sendto(header + datagram[start:end], (IPV6.host, 0))
        assert_next_message_is_honest(link, IPV6, port)
