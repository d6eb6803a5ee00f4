"""Sets up a lab's gateway group: its networks, DNS resolvers, enrolment and floating address.

The lab moves the address itself and runs no keepalived, so that a test decides when it moves.
"""

import os
import socket
import struct
from ipaddress import IPv4Address, IPv4Interface

from wgmap.errors import NotFoundError
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab import admin, shell
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.lab.topology import (
    FLOATING,
    LAN,
    LAN_ROUTER,
    PRINTER,
    PUBLIC,
    RESOLVERS,
    Agent,
    Group,
    Node,
    Topology,
)

DOMAIN = "wgmap"
PUBLIC_NAME = "www.example"  # the only name that the members' own resolvers know
_ANNOUNCEMENTS = 3  # The underlay may lose some.
_BROADCAST = b"\xff" * 6
_ETHERTYPE_ARP = b"\x08\x06"
_ARP_REQUEST = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)  # for IPv4 on Ethernet (RFC 826)


def prepare(topology: Topology) -> None:
    """Set up the gateways' key, routes, resolvers and floating address. Raises LabError.

    Does nothing if the lab has no gateway group.
    """
    group = topology.group
    if group is None:
        return
    topology.paths.gateway_key.touch(mode=0o600)
    topology.paths.gateway_key.write_text(PrivateKey.generate().encode())
    internet = Namespace(group.internet.netns)
    for address in PUBLIC:
        internet.ip("address", "add", str(address), "dev", "lo")
    for node in topology.behind(None):
        if node != group.internet:
            route_to_internet(group, node)
    if group.lan_netns:
        make_lan(group)
    for member in group.members:
        forwarding = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        Namespace(member.netns).run("sysctl", "-qw", *forwarding)
        _start_resolver(topology, member)
    FloatingAddress(group).add(group.members[0].name)


def route_to_internet(group: Group, node: Node) -> None:
    """Give a node its default routes, which it loses when its link goes down. Raises LabError."""
    next_hops = group.internet.underlay[: len(node.underlay)]
    script = "".join(f"route replace default via {next_hop.ip}\n" for next_hop in next_hops)
    Namespace(node.netns).ip("-batch", "-", text=script)


def make_lan(group: Group) -> None:
    """Create the LAN with its printer, and connect the members to it. Raises LabError."""
    netns = group.lan_netns
    assert netns is not None, "the group has a LAN"
    shell.run(["ip", "netns", "add", netns])
    lines = [
        "link set lo up",
        "link add name lan up type bridge forward_delay 0",
        f"address add {PRINTER}/{LAN.prefixlen} dev lan",
        f"route add default via {LAN_ROUTER.ip}",
    ]
    for member in group.members:
        link = member.lan_interface
        lines.append(f"link add name {link} type veth peer name {link} netns {member.netns}")
        lines.append(f"link set dev {link} up master lan")
    Namespace(netns).ip("-batch", "-", text="\n".join(lines) + "\n")
    for member in group.members:
        link = member.lan_interface
        address = LAN[member.underlay[0].packed[-1]]
        script = f"address add {address}/{LAN.prefixlen} dev {link}\nlink set dev {link} up\n"
        Namespace(member.netns).ip("-batch", "-", text=script)


def _start_resolver(topology: Topology, member: Agent) -> None:
    """Start dnsmasq on a gateway host, as the DNS resolver for its devices."""
    argv = [
        "dnsmasq",
        "--keep-in-foreground",
        "--log-facility=-",
        f"--conf-file={os.devnull}",
        "--pid-file",
        "--no-hosts",
        "--no-resolv",
        "--cache-size=0",
        "--bind-dynamic",
        *(f"--listen-address={address}" for address in RESOLVERS),
        f"--local=/{DOMAIN}/in-addr.arpa/ip6.arpa/",
        f"--host-record={PUBLIC_NAME},{PUBLIC[0]}",
    ]
    shell.Daemon(shell.inside(member.netns, argv), topology.paths.log(f"{member.name}-dnsmasq"))


def enrol_group(topology: Topology) -> None:
    """Enrol the lab's group, if it has one, with its gateway key. Raises LabError."""
    group = topology.group
    if group is None:
        return
    key = PrivateKey.parse(topology.paths.gateway_key.read_text()).public
    arguments = ["group", "add", group.options.name, f"--address={FLOATING}"]
    arguments += [f"--prefix={prefix}" for prefix in group.prefixes]
    arguments.append(f"--gateway-key={key}")
    if group.options.is_exit:
        arguments.append("--exit")
    admin.wgmap(topology, *arguments)


class FloatingAddress:
    """The group's address and that of the LAN's router, which move together.

    Members are given by name. Methods raise NotFoundError for other names, and LabError.
    """

    def __init__(self, group: Group) -> None:
        self._group = group

    def owners(self) -> list[str]:
        """Return the members with the floating address: one, except in failover or split brain."""
        return [
            member.name
            for member in self._group.members
            if Namespace(member.netns).ip("address", "show", "to", str(FLOATING))
        ]

    def move(self, name: str) -> None:
        """Remove the floating address from all other members, and add it to this one."""
        self._member(name)
        for owner in self.owners():
            if owner != name:
                self.remove(owner)
        self.add(name)

    def add(self, name: str) -> None:
        """Add the floating address to a member, even if another has it, and send gratuitous ARP."""
        member = self._member(name)
        self._change(member, "replace")
        for address, link in self._addresses(member):
            announce(member.netns, link, address.ip)

    def remove(self, name: str) -> None:
        """Remove the floating address from a member that has it."""
        self._change(self._member(name), "delete")

    def _member(self, name: str) -> Agent:
        for member in self._group.members:
            if member.name == name:
                return member
        members = ", ".join(self._group.options.members)
        raise NotFoundError(f"no member {name!r} in the group; there is {members}")

    def _addresses(self, member: Agent) -> list[tuple[IPv4Interface, str]]:
        # As a /32 it never becomes the link's primary address, not even when the member moves.
        on_underlay = (IPv4Interface(FLOATING), member.port.host)
        on_lan = (LAN_ROUTER, member.lan_interface)
        return [on_lan, on_underlay] if self._group.lan_netns else [on_underlay]

    def _change(self, member: Agent, verb: str) -> None:
        lines = (f"address {verb} {ip} dev {link}\n" for ip, link in self._addresses(member))
        Namespace(member.netns).ip("-batch", "-", text="".join(lines))


def announce(netns: str, link: str, address: IPv4Address) -> None:
    """Send gratuitous ARP requests (RFC 5227, section 2.3), which update the neighbours' caches."""
    with socket_in(netns, socket.AF_PACKET, socket.SOCK_RAW) as sock:
        sock.bind((link, 0))
        mac = sock.getsockname()[-1]
        arp = _ARP_REQUEST + mac + address.packed + bytes(len(mac)) + address.packed
        for _ in range(_ANNOUNCEMENTS):
            sock.send(_BROADCAST + mac + _ETHERTYPE_ARP + arp)
