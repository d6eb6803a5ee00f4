"""What the kernel has of ours: links, addresses, policy rules, routes and firewall rules.

It is read, compared (``core.reconcile``) and changed one difference at a time. Ours, and nothing
else is ever removed: all addresses of our interfaces, the routes over them, the policy rules
that carry our protocol number, and our own table of nftables.
"""

import contextlib
import errno
import ipaddress
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from ipaddress import IPv4Network
from os import fsdecode
from typing import Any, Final

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net import routes, sysctl
from wgmap.net import rtnetlink as rtnl
from wgmap.net.errors import NetworkError
from wgmap.net.rtnetlink import ADDRESS, LINK, PROTOCOL, ROUTE, attribute, message, number
from wgmap_agent.core.types import Interface, Kind, RouteEntry, State, StateChange
from wgmap_agent.host import firewall

KINDS: Final = frozenset((Kind.LINK, Kind.ADDRESS, Kind.RULE, Kind.FIREWALL, Kind.ROUTE))
METRIC = 4342  # behind the routes of the kernel and of others: they are never replaced by ours
# RFC 7600, section 4.8: an address that stands for none. Of link scope: nothing is sent from it.
DUMMY = IPv4Network("192.0.0.8/32")
TUN_QUEUE = 4_096  # packets; the default of 500 drops half of a burst to 1,024 new destinations
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
UP, RUNNING = 0x1, 0x40  # flags of a link
NO_DETECTION = 0x02  # of duplicates: an IPv6 address is usable at once

_TO_TABLE = 1  # what a rule does
_IFA_ADDRESS, _IFA_LOCAL, _IFA_FLAGS = 1, 2, 8
_FRA_DST, _FRA_PRIORITY, _FRA_FWMARK, _FRA_TABLE, _FRA_FWMASK = 1, 6, 10, 15, 16
_FRA_PROTOCOL, _FRA_IP_PROTO, _FRA_SPORT_RANGE = 21, 22, 23
# Links, addresses, routes, rules and settings (such as rp_filter) of both families.
_GROUPS = 0x1 | 0x10 | 0x100 | 0x40 | 0x400 | 0x80 | 0x40000 | 0x800000
_GONE = {errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENETDOWN, errno.ENOENT}


class Changed(IntEnum):
    """What others have changed; each includes those before."""

    NOTHING = 0
    WAY = 1  # routes of theirs: packets may leave the host by another address
    STATE = 2  # links, addresses, rules or routes of ours, maybe


@dataclass(frozen=True, slots=True)
class Link:
    """An interface of the host."""

    index: int
    name: str
    flags: int
    mtu: int


@dataclass(frozen=True, slots=True)
class Address:
    """An address of an interface of the host."""

    index: int
    interface: routes.IPInterface
    scope: int
    flags: int


class Kernel:
    """The network namespace of the thread that makes it."""

    def __init__(self, names: Mapping[Interface, str], table: int) -> None:
        """Open the sockets; ``table``: that of our routes. Raises OSError."""
        self.names, self._table = names, table
        self._own: dict[int, Interface] = {}  # by index, as they were read last
        self._reading, self._changing = rtnl.Netlink(), rtnl.Netlink()  # two threads may be at it
        self.firewall = firewall.Table(names[Interface.TUN])
        self.events = rtnl.listen(socket.NETLINK_ROUTE, _GROUPS), *self.firewall.events

    def close(self) -> None:
        """Close the sockets."""
        self._reading.close()
        self._changing.close()
        for one in self.events:
            one.close()

    def read(self) -> State:
        """Return what there is of ours; raises NetworkError (ENODEV: an interface is gone)."""
        ours = {name: interface for interface, name in self.names.items()}
        links = [link for link in self.links() if link.name in ours]
        own = {link.index: ours[link.name] for link in links}
        if gone := self._own.keys() - own.keys():  # sockets are bound to it, not to its name
            raise NetworkError(self.names[self._own[gone.pop()]], errno.ENODEV)
        self._own = own
        well = (link for link in links if link.flags & UP and _takes_all(link.name))
        state: State = {(Kind.LINK, ours[link.name]): link.mtu for link in well}
        for one in self.addresses():
            if one.index in own and not one.interface.is_link_local:
                is_whole = one.interface.network.num_addresses == 1
                address = one.interface.network if is_whole else one.interface
                state[Kind.ADDRESS, (own[one.index], address)] = True
        for header, found in self._reading.dump(rtnl.RTM_GETRULE, ROUTE):
            if number(found.get(_FRA_PROTOCOL)) == PROTOCOL and header[7] == _TO_TABLE:
                state[Kind.RULE, _rule(header, found)] = True
        if rules := self.firewall.read():
            state[Kind.FIREWALL, self.firewall.name] = rules
        state.update(((Kind.ROUTE, name), route) for name, route in self._routes(own))
        return state

    def _routes(self, own: Mapping[int, Interface]) -> Iterator[tuple[object, RouteEntry]]:
        same: dict[RouteEntry, RouteEntry] = {}  # thousands of prefixes have one of a few
        for family in FAMILIES.values():
            wanted = (family, 0, 0, 0, 0, PROTOCOL)
            for header, found in self._reading.dump(rtnl.RTM_GETROUTE, ROUTE, *wanted):
                interface = own.get(number(found.get(rtnl.RTA_OIF)))
                if interface is None or header[5] != PROTOCOL:
                    continue
                prefix, source = (
                    _prefix(header, found.get(rtnl.RTA_DST)),
                    found.get(rtnl.RTA_PREFSRC),
                )
                place = number(found.get(rtnl.RTA_PRIORITY)), number(found.get(rtnl.RTA_TABLE))
                is_wanted = place == (METRIC, self._table)
                address = ipaddress.ip_address(source) if source else None
                mtu = number(rtnl.attributes(found.get(rtnl.RTA_METRICS, b"")).get(rtnl.RTAX_MTU))
                route = RouteEntry(interface, address, mtu)
                yield prefix if is_wanted else (prefix, *place), same.setdefault(route, route)

    def foreign_routes(self) -> set[IPNetwork]:
        """Return the destinations of other programs' routes, in all tables; raises NetworkError."""
        return {
            _prefix(header, found.get(rtnl.RTA_DST))
            for family in FAMILIES.values()
            for header, found in self._reading.dump(rtnl.RTM_GETROUTE, ROUTE, family)
            if header[0] == family and header[5] != PROTOCOL
        }

    def links(self) -> list[Link]:
        """Return all interfaces; raises NetworkError."""
        return [
            Link(
                header[2],
                fsdecode(found[rtnl.IFLA_IFNAME][:-1]),
                header[3],
                number(found[rtnl.IFLA_MTU]),
            )
            for header, found in self._reading.dump(rtnl.RTM_GETLINK, LINK)
        ]

    def addresses(self) -> list[Address]:
        """Return all addresses of all interfaces; raises NetworkError."""
        return [
            Address(
                header[4],
                # On a link with two ends IFA_ADDRESS is the other end's.
                ipaddress.ip_interface((found.get(_IFA_LOCAL) or found[_IFA_ADDRESS], header[1])),
                header[3],
                number(found.get(_IFA_FLAGS)),
            )
            for header, found in self._reading.dump(rtnl.RTM_GETADDR, ADDRESS)
            if header[0] in FAMILIES.values()
        ]

    def interface_to(self, address: IPAddress) -> str | None:
        """Return the interface by which packets to an address leave; None: there is none."""
        host = ROUTE.pack(FAMILIES[address.version], address.max_prefixlen, *[0] * 7)
        body = host + attribute(rtnl.RTA_DST, address.packed)
        try:
            [route] = self._reading.ask(partial(message, rtnl.RTM_GETROUTE, 0, body))
        except NetworkError:
            return None
        found = rtnl.attributes(route[ROUTE.size :])
        return socket.if_indextoname(number(found[rtnl.RTA_OIF]))

    def changed(self) -> Changed:
        """Take what ``events`` has; what we changed ourselves is left out."""
        return max(map(self._changed, self.events))

    def _changed(self, events: socket.socket) -> Changed:
        changed = Changed.NOTHING
        while True:
            try:
                data = events.recv(rtnl.RECEIVE_BYTES)
            except BlockingIOError:
                return changed
            except OSError:  # ENOBUFS: some are lost
                return Changed.STATE
            for (_, kind, _, _, port), body in rtnl.parts(data, rtnl.HEADER):
                if events.proto == rtnl.NETLINK_NETFILTER:
                    if self.firewall.name.encode() in body:  # each event names its table
                        changed = Changed.STATE
                elif port != self._changing.port:
                    is_route = kind in {rtnl.RTM_NEWROUTE, rtnl.RTM_DELROUTE}
                    is_theirs = is_route and body[5] != PROTOCOL
                    changed = max(changed, Changed.WAY if is_theirs else Changed.STATE)

    def apply(self, change: StateChange) -> None:
        """Have the kernel follow one difference; raises NetworkError (ENODEV: no interface)."""
        if change.kind is Kind.FIREWALL:
            self.firewall.write(None if change.new is None else str(change.new))
            return
        try:
            self._changing.ask(self._request(change))
        except NetworkError as error:
            if error.errno not in (_GONE if change.new is None else {errno.EEXIST}):
                raise
        if isinstance(change.name, Interface) and not _takes_all(name := self.names[change.name]):
            # While a route goes from one of our interfaces to another, packets come in by both.
            sysctl.write("net", "ipv4", "conf", name, "rp_filter", value=2)

    def _request(self, change: StateChange) -> Callable[[int], bytes]:
        match change:
            case StateChange(Kind.LINK, Interface() as interface, _, int(mtu)):
                name = self.names[interface]
                sysctl.allow_ipv6(name)
                body = LINK.pack(0, 0, _index(name), UP, UP) + attribute(rtnl.IFLA_MTU, mtu)
                if interface is Interface.TUN:
                    body += attribute(rtnl.IFLA_TXQLEN, TUN_QUEUE)
                return partial(message, rtnl.RTM_NEWLINK, 0, body)
            case StateChange(Kind.ADDRESS, (Interface() as interface, prefix), _, new):
                name, address = self.names[interface], ipaddress.ip_interface(str(prefix))
                if new:
                    sysctl.allow_ipv6(name)
                family, length = FAMILIES[address.version], address.network.prefixlen
                scope = rtnl.SCOPE_LINK if prefix == DUMMY else 0
                body = ADDRESS.pack(family, length, NO_DETECTION, scope, _index(name))
                body += attribute(_IFA_LOCAL, address.ip.packed)
                kind = rtnl.RTM_NEWADDR if new else rtnl.RTM_DELADDR
                return partial(message, kind, rtnl.NEW if new else 0, body)
            case StateChange(Kind.RULE, routes.Rule() as rule, _, new):
                kind = rtnl.RTM_NEWRULE if new else rtnl.RTM_DELRULE
                return partial(message, kind, rtnl.NEW if new else 0, _rule_body(rule))
            case StateChange(Kind.ROUTE, entry, old, new):
                route: Any = new or old
                place: Any = entry if isinstance(entry, tuple) else (entry, METRIC, self._table)
                name = self.names[route.interface]
                mtu = route.mtu if new else 0  # a route is removed whatever its MTU is by now
                there = routes.Route(place[0], name, route.source, place[1], place[2], mtu)
                write = rtnl.replace_route if new else rtnl.delete_route
                return partial(write, there, _index(name), PROTOCOL)
            case _:
                raise AssertionError(change)


def _takes_all(name: str) -> bool:
    """Say whether the reverse path filter of an interface is not strict."""
    with contextlib.suppress(NetworkError):
        modes = [sysctl.read("net", "ipv4", "conf", one, "rp_filter") for one in ("all", name)]
        return max(modes) != "1"
    return False


def _index(name: str) -> int:
    try:
        return socket.if_nametoindex(name)
    except OSError as error:
        raise NetworkError(name, errno.ENODEV) from error


def _prefix(header: tuple[int, ...], address: bytes | None) -> IPNetwork:
    size = 4 if header[0] == socket.AF_INET else 16
    return ipaddress.ip_network((address or bytes(size), header[1]))


def _rule(header: tuple[int, ...], found: rtnl.Attributes) -> routes.Rule:
    return routes.Rule(
        family=4 if header[0] == socket.AF_INET else 6,
        priority=number(found.get(_FRA_PRIORITY)),
        table=number(found.get(_FRA_TABLE)),
        fwmark=number(found[_FRA_FWMARK]) if _FRA_FWMARK in found else None,
        destination=_prefix(header, found[_FRA_DST]) if _FRA_DST in found else None,
        udp_source_port=number(found[_FRA_SPORT_RANGE][:2]) if _FRA_SPORT_RANGE in found else None,
    )


def _rule_body(rule: routes.Rule) -> bytes:
    length = rule.destination.prefixlen if rule.destination else 0
    body = ROUTE.pack(FAMILIES[rule.family], length, 0, 0, 0, 0, 0, _TO_TABLE, 0)
    body += attribute(_FRA_PRIORITY, rule.priority) + attribute(_FRA_TABLE, rule.table)
    body += attribute(_FRA_PROTOCOL, bytes((PROTOCOL,)))
    if rule.destination:
        body += attribute(_FRA_DST, rule.destination.network_address.packed)
    if rule.fwmark is not None:
        body += attribute(_FRA_FWMARK, rule.fwmark) + attribute(_FRA_FWMASK, 0xFFFFFFFF)
    if rule.udp_source_port is not None:
        port = rule.udp_source_port
        body += attribute(_FRA_IP_PROTO, bytes((socket.IPPROTO_UDP,)))
        body += attribute(_FRA_SPORT_RANGE, port | port << 16)
    return body
