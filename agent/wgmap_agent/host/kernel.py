"""Read and change the agent's links, addresses, policy rules, routes and firewall rules.

``core.reconcile`` compares the result of ``Kernel.read`` with the desired state, and each
difference goes to ``Kernel.apply``. The agent removes only objects that it owns: all addresses of
its interfaces, its routes through them, policy rules with its protocol number, and its nftables
table.
"""

import contextlib
import errno
import ipaddress
import socket
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import IPv4Network
from os import fsdecode
from typing import Any, Final

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net import netlink, sysctl
from wgmap.net import rtnetlink as rtnl
from wgmap.net.errors import NetworkError
from wgmap.net.netlink import Attributes, Frame, Netlink, attribute, u32_attribute
from wgmap.net.routes import IPInterface, Route, Rule
from wgmap.net.rtnetlink import PROTOCOL, AddressHeader, LinkHeader, RouteHeader, RuleHeader
from wgmap_agent.core.types import Interface, Kind, RouteEntry, State, StateChange
from wgmap_agent.host import firewall

# The kinds of entries that this module handles. The others belong to WireGuard's devices.
KINDS: Final = frozenset((Kind.LINK, Kind.ADDRESS, Kind.RULE, Kind.FIREWALL, Kind.ROUTE))
METRIC = 4342  # higher than those of the kernel and other programs, so ours never replace theirs
# The dummy address of RFC 7600, section 4.8. It gets link scope, so nothing is sent from it.
DUMMY = IPv4Network("192.0.0.8/32")
TUN_QUEUE = 4_096  # packets; the default of 500 drops half of a burst to 1,024 new destinations
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}

_EVENT_GROUPS = (
    rtnl.LINK_EVENTS
    | rtnl.ADDRESS_EVENTS
    | rtnl.ROUTE_EVENTS
    | rtnl.RULE_EVENTS
    | rtnl.IPV4_NETCONF_EVENTS
)
_ALREADY_GONE = {errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENETDOWN, errno.ENOENT}
_PORT_RANGE = struct.Struct("=HH")  # fib_rule_port_range: first, last
_WHOLE_MARK = 0xFFFFFFFF
_RP_FILTER_STRICT = "1"
_RP_FILTER_LOOSE = 2


class Changed(IntEnum):
    """Extent of the changes by other programs. A higher value includes the lower ones."""

    NOTHING = 0
    FOREIGN_ROUTES = 1  # packets may now leave the host from another address
    STATE = 2  # our links, addresses, rules or routes may be affected


@dataclass(frozen=True, slots=True)
class Link:
    """A network interface of the host."""

    index: int
    name: str
    flags: int  # IFF_*
    mtu: int


@dataclass(frozen=True, slots=True)
class Address:
    """An address of one of the host's interfaces."""

    index: int  # of the link
    interface: IPInterface
    scope: int
    flags: int  # IFA_F_*


class Kernel:
    """The network namespace of the thread that creates this object.

    Unless they say otherwise, its methods raise NetworkError.
    """

    def __init__(self, names: Mapping[Interface, str], table: int) -> None:
        """Open the sockets. ``table`` is the routing table of our routes. Raises OSError."""
        self.names = names
        self._table = table
        self._own_links: dict[int, Interface] = {}  # by index, as of the last ``read``
        # ``read`` runs in a thread while the event loop applies changes, so each has a socket.
        self._reader = Netlink()
        self._writer = Netlink()
        self.firewall = firewall.Table(names[Interface.TUN])
        self.events = netlink.listen(socket.NETLINK_ROUTE, _EVENT_GROUPS), *self.firewall.events

    def close(self) -> None:
        """Close the sockets."""
        self._reader.close()
        self._writer.close()
        for event_socket in self.events:
            event_socket.close()

    # Reading

    def read(self) -> State:
        """Return the entries that the agent owns. ENODEV means that an interface is gone.

        A link that is down, or has a strict reverse path filter, counts as missing.
        """
        by_name = {name: interface for interface, name in self.names.items()}
        links = [link for link in self.links() if link.name in by_name]
        own_links = {link.index: by_name[link.name] for link in links}
        # Sockets are bound to an index, so a recreated interface of the same name is gone too.
        if gone := self._own_links.keys() - own_links.keys():
            raise NetworkError(self.names[self._own_links[gone.pop()]], errno.ENODEV)
        self._own_links = own_links
        state: State = {
            (Kind.LINK, by_name[link.name]): link.mtu
            for link in links
            if link.flags & rtnl.IFF_UP and _has_loose_rp_filter(link.name)
        }
        for address in self.addresses():
            if address.index in own_links and not address.interface.is_link_local:
                network = address.interface.network
                name = network if network.num_addresses == 1 else address.interface
                state[Kind.ADDRESS, (own_links[address.index], name)] = True
        for header, attributes in rtnl.dump(self._reader, rtnl.RTM_GETRULE, RuleHeader()):
            is_ours = attributes.integer(rtnl.FRA_PROTOCOL) == PROTOCOL
            if is_ours and header.action == rtnl.FR_ACT_TO_TBL:
                state[Kind.RULE, _parse_rule(header, attributes)] = True
        if rules := self.firewall.read():
            state[Kind.FIREWALL, self.firewall.name] = rules
        state.update(((Kind.ROUTE, name), route) for name, route in self._own_routes(own_links))
        return state

    def _own_routes(self, links: Mapping[int, Interface]) -> Iterator[tuple[object, RouteEntry]]:
        """Yield our routes with their names in a ``State``.

        The name is the prefix. A route with an unexpected metric or table is named
        ``(prefix, metric, table)``, which matches no desired entry, so that it is removed.
        """
        interned: dict[RouteEntry, RouteEntry] = {}  # Thousands of prefixes share a few values.
        for family in FAMILIES.values():
            selector = RouteHeader(family, protocol=PROTOCOL)
            for header, attributes in rtnl.dump(self._reader, rtnl.RTM_GETROUTE, selector):
                interface = links.get(attributes.integer(rtnl.RTA_OIF))
                if interface is None or header.protocol != PROTOCOL:
                    continue
                prefix = _parse_prefix(header, attributes.get(rtnl.RTA_DST))
                metric = attributes.integer(rtnl.RTA_PRIORITY)
                table = attributes.integer(rtnl.RTA_TABLE)
                is_expected = metric == METRIC and table == self._table
                name = prefix if is_expected else (prefix, metric, table)
                route = _parse_route(interface, attributes)
                yield name, interned.setdefault(route, route)

    def foreign_routes(self) -> set[IPNetwork]:
        """Return the destinations of other programs' routes, in all tables."""
        prefixes = set()
        for family in FAMILIES.values():
            routes = rtnl.dump(self._reader, rtnl.RTM_GETROUTE, RouteHeader(family))
            for header, attributes in routes:
                if header.family == family and header.protocol != PROTOCOL:
                    prefixes.add(_parse_prefix(header, attributes.get(rtnl.RTA_DST)))
        return prefixes

    def links(self) -> list[Link]:
        """Return all interfaces of the host."""
        links = rtnl.dump(self._reader, rtnl.RTM_GETLINK, LinkHeader())
        return [_parse_link(header, attributes) for header, attributes in links]

    def addresses(self) -> list[Address]:
        """Return all IP addresses of all interfaces."""
        return [
            _parse_address(header, attributes)
            for header, attributes in rtnl.dump(self._reader, rtnl.RTM_GETADDR, AddressHeader())
            if header.family in FAMILIES.values()
        ]

    def interface_to(self, address: IPAddress) -> str | None:
        """Return the interface through which an address is routed, or None without a route."""
        header = RouteHeader(FAMILIES[address.version], address.max_prefixlen)
        destination = attribute(rtnl.RTA_DST, address.packed)
        try:
            [reply] = self._reader.ask(rtnl.request(rtnl.RTM_GETROUTE, 0, header, destination))
        except NetworkError:
            return None
        _, attributes = rtnl.parse(RouteHeader, reply)
        return socket.if_indextoname(attributes.integer(rtnl.RTA_OIF))

    # Events

    def changed(self) -> Changed:
        """Drain the sockets in ``events``, and return how much other programs have changed."""
        return max(map(self._drain, self.events))

    def _drain(self, event_socket: socket.socket) -> Changed:
        changed = Changed.NOTHING
        try:
            while True:
                for event in netlink.parse_frames(event_socket.recv(netlink.RECEIVE_BYTES)):
                    changed = max(changed, self._classify(event_socket.proto, event))
        except BlockingIOError:
            return changed
        except (OSError, netlink.FormatError):  # Events were lost (ENOBUFS) or truncated.
            return Changed.STATE

    def _classify(self, netlink_protocol: int, event: Frame) -> Changed:
        if netlink_protocol == netlink.NETLINK_NETFILTER:  # Each event names its table.
            return Changed.STATE if self.firewall.name.encode() in event.body else Changed.NOTHING
        if event.port == self._writer.port:
            return Changed.NOTHING
        if rtnl.route_protocol(event) in {None, PROTOCOL}:
            return Changed.STATE
        return Changed.FOREIGN_ROUTES

    # Changing

    def apply(self, change: StateChange) -> None:
        """Apply one change. Idempotent. ENODEV means that its interface does not exist."""
        if change.kind is Kind.FIREWALL:
            self.firewall.write(None if change.new is None else str(change.new))
            return
        try:
            self._writer.ask(self._request(change))
        except NetworkError as error:
            if error.errno not in (_ALREADY_GONE if change.new is None else {errno.EEXIST}):
                raise
        if isinstance(change.name, Interface):
            name = self.names[change.name]
            # While a route moves between two of our interfaces, packets arrive on both.
            if not _has_loose_rp_filter(name):
                sysctl.write("net", "ipv4", "conf", name, "rp_filter", value=_RP_FILTER_LOOSE)

    def _request(self, change: StateChange) -> bytes:
        match change:
            case StateChange(Kind.LINK, Interface() as interface, _, int(mtu)):
                return self._link_request(interface, mtu)
            case StateChange(Kind.ADDRESS, (Interface() as interface, prefix), _, new):
                return _address_request(self.names[interface], prefix, add=bool(new))
            case StateChange(Kind.RULE, Rule() as rule, _, new):
                return _rule_request(rule, add=bool(new))
            case StateChange(Kind.ROUTE, name, _, RouteEntry() as new):
                route = self._route(name, new, new.mtu)
                return rtnl.replace_route(route, _index(route.interface))
            case StateChange(Kind.ROUTE, name, RouteEntry() as old, None):
                route = self._route(name, old, mtu=0)  # It is deleted whatever its MTU is by now.
                return rtnl.delete_route(route, _index(route.interface))
            case _:
                raise AssertionError(change)

    def _link_request(self, interface: Interface, mtu: int) -> bytes:
        name = self.names[interface]
        sysctl.allow_ipv6(name)
        header = LinkHeader(ifindex=_index(name), flags=rtnl.IFF_UP, change=rtnl.IFF_UP)
        attributes = [u32_attribute(rtnl.IFLA_MTU, mtu)]
        if interface is Interface.TUN:
            attributes.append(u32_attribute(rtnl.IFLA_TXQLEN, TUN_QUEUE))
        return rtnl.request(rtnl.RTM_NEWLINK, 0, header, *attributes)

    def _route(self, name: Any, entry: RouteEntry, mtu: int) -> Route:
        """Convert an entry to a kernel route; ``_own_routes`` describes the forms of ``name``."""
        prefix, metric, table = name if isinstance(name, tuple) else (name, METRIC, self._table)
        return Route(prefix, self.names[entry.interface], entry.source, metric, table, mtu)


def _has_loose_rp_filter(name: str) -> bool:
    """Return whether the reverse path filter of an interface is loose or off."""
    with contextlib.suppress(NetworkError):
        # The kernel uses the higher of the two values.
        modes = [sysctl.read("net", "ipv4", "conf", scope, "rp_filter") for scope in ("all", name)]
        return max(modes) != _RP_FILTER_STRICT
    return False


def _index(name: str) -> int:
    try:
        return socket.if_nametoindex(name)
    except OSError as error:
        raise NetworkError(name, errno.ENODEV) from error


def _parse_link(header: LinkHeader, attributes: Attributes) -> Link:
    name = fsdecode(attributes[rtnl.IFLA_IFNAME].removesuffix(b"\0"))
    return Link(header.ifindex, name, header.flags, attributes.integer(rtnl.IFLA_MTU))


def _parse_address(header: AddressHeader, attributes: Attributes) -> Address:
    # On a point-to-point link IFA_ADDRESS is the remote address, and IFA_LOCAL is ours.
    packed = attributes.get(rtnl.IFA_LOCAL) or attributes[rtnl.IFA_ADDRESS]
    interface = ipaddress.ip_interface((packed, header.prefixlen))
    return Address(header.ifindex, interface, header.scope, attributes.integer(rtnl.IFA_FLAGS))


def _parse_prefix(header: RouteHeader | RuleHeader, packed: bytes | None) -> IPNetwork:
    # A default route has no destination attribute.
    size = 4 if header.family == socket.AF_INET else 16
    return ipaddress.ip_network((packed or bytes(size), header.dst_len))


def _parse_route(interface: Interface, attributes: Attributes) -> RouteEntry:
    source = attributes.get(rtnl.RTA_PREFSRC)
    metrics = attributes.get(rtnl.RTA_METRICS)
    mtu = netlink.parse_attributes(metrics).integer(rtnl.RTAX_MTU) if metrics else 0
    return RouteEntry(interface, ipaddress.ip_address(source) if source else None, mtu)


def _parse_rule(header: RuleHeader, attributes: Attributes) -> Rule:
    destination = attributes.get(rtnl.FRA_DST)
    ports = attributes.get(rtnl.FRA_SPORT_RANGE)
    return Rule(
        family=4 if header.family == socket.AF_INET else 6,
        priority=attributes.integer(rtnl.FRA_PRIORITY),
        table=attributes.integer(rtnl.FRA_TABLE),
        fwmark=attributes.integer(rtnl.FRA_FWMARK) if rtnl.FRA_FWMARK in attributes else None,
        destination=None if destination is None else _parse_prefix(header, destination),
        udp_source_port=None if ports is None else _PORT_RANGE.unpack(ports)[0],
    )


def _address_request(interface: str, prefix: IPNetwork | IPInterface, *, add: bool) -> bytes:
    address = ipaddress.ip_interface(str(prefix))
    if add:
        sysctl.allow_ipv6(interface)
    header = AddressHeader(
        family=FAMILIES[address.version],
        prefixlen=address.network.prefixlen,
        flags=rtnl.IFA_F_NODAD,
        scope=rtnl.SCOPE_LINK if prefix == DUMMY else rtnl.SCOPE_UNIVERSE,
        ifindex=_index(interface),
    )
    local = attribute(rtnl.IFA_LOCAL, address.ip.packed)
    if add:
        return rtnl.request(rtnl.RTM_NEWADDR, rtnl.CREATE_NEW, header, local)
    return rtnl.request(rtnl.RTM_DELADDR, 0, header, local)


def _rule_request(rule: Rule, *, add: bool) -> bytes:
    header = RuleHeader(
        family=FAMILIES[rule.family],
        dst_len=rule.destination.prefixlen if rule.destination else 0,
        action=rtnl.FR_ACT_TO_TBL,
    )
    attributes = [
        u32_attribute(rtnl.FRA_PRIORITY, rule.priority),
        u32_attribute(rtnl.FRA_TABLE, rule.table),
        attribute(rtnl.FRA_PROTOCOL, bytes((PROTOCOL,))),
    ]
    if rule.destination:
        attributes.append(attribute(rtnl.FRA_DST, rule.destination.network_address.packed))
    if rule.fwmark is not None:
        attributes.append(u32_attribute(rtnl.FRA_FWMARK, rule.fwmark))
        attributes.append(u32_attribute(rtnl.FRA_FWMASK, _WHOLE_MARK))
    if rule.udp_source_port is not None:
        ports = _PORT_RANGE.pack(rule.udp_source_port, rule.udp_source_port)
        attributes.append(attribute(rtnl.FRA_IP_PROTO, bytes((socket.IPPROTO_UDP,))))
        attributes.append(attribute(rtnl.FRA_SPORT_RANGE, ports))
    if add:
        return rtnl.request(rtnl.RTM_NEWRULE, rtnl.CREATE_NEW, header, *attributes)
    return rtnl.request(rtnl.RTM_DELRULE, 0, header, *attributes)
