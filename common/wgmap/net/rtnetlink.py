"""Messages about links, addresses, routes and rules (rtnetlink(7)), on top of ``netlink``.

The agent uses this instead of pyroute2, which needs 11 MB of memory and 0.3 ms for each route, also
on the path of a first packet. Constants and fields have the names of the kernel's headers.
"""

import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple, TypeAlias, TypeVar

from wgmap.net import netlink
from wgmap.net.netlink import Attributes, Frame, Netlink, attribute, u32_attribute
from wgmap.net.routes import Route

# The protocol number of our routes and rules: `ip route` shows "proto 87". We touch no others.
PROTOCOL = 87
IPV6_DEFAULT_METRIC = 1024
CREATE_NEW = netlink.NLM_F_CREATE | netlink.NLM_F_EXCL  # fails with EEXIST if the object exists

# Message types.
RTM_NEWLINK = 16
RTM_DELLINK = 17
RTM_GETLINK = 18
RTM_NEWADDR = 20
RTM_DELADDR = 21
RTM_GETADDR = 22
RTM_NEWROUTE = 24
RTM_DELROUTE = 25
RTM_GETROUTE = 26
RTM_NEWRULE = 32
RTM_DELRULE = 33
RTM_GETRULE = 34

# Masks of multicast groups, each for IPv4 and IPv6.
LINK_EVENTS = 0x1
ADDRESS_EVENTS = 0x10 | 0x100
ROUTE_EVENTS = 0x40 | 0x400
RULE_EVENTS = 0x80 | 0x40000
IPV4_NETCONF_EVENTS = 0x800000  # settings such as rp_filter

# Links (linux/if_link.h).
IFLA_IFNAME = 3
IFLA_MTU = 4
IFLA_TXQLEN = 13
IFLA_LINKINFO = 18
IFLA_INFO_KIND = 1  # inside IFLA_LINKINFO
IFF_UP = 0x1
IFF_RUNNING = 0x40

# Addresses (linux/if_addr.h).
IFA_ADDRESS = 1
IFA_LOCAL = 2
IFA_FLAGS = 8
IFA_F_NODAD = 0x02  # skip duplicate address detection, so that an IPv6 address is usable at once
IFA_F_DADFAILED = 0x08
IFA_F_DEPRECATED = 0x20
IFA_F_TENTATIVE = 0x40
UNUSABLE_ADDRESS = IFA_F_DADFAILED | IFA_F_DEPRECATED | IFA_F_TENTATIVE
SCOPE_UNIVERSE = 0
SCOPE_LINK = 253

# Routes (linux/rtnetlink.h).
RTA_DST = 1
RTA_OIF = 4
RTA_PRIORITY = 6
RTA_PREFSRC = 7
RTA_METRICS = 8
RTA_TABLE = 15
RTAX_MTU = 2  # inside RTA_METRICS
RTN_UNICAST = 1

# Policy rules (linux/fib_rules.h).
FRA_DST = 1
FRA_PRIORITY = 6
FRA_FWMARK = 10
FRA_TABLE = 15
FRA_FWMASK = 16
FRA_PROTOCOL = 21
FRA_IP_PROTO = 22
FRA_SPORT_RANGE = 23
FR_ACT_TO_TBL = 1


class LinkHeader(NamedTuple):
    """The kernel's ``struct ifinfomsg``."""

    family: int = 0
    device_type: int = 0
    ifindex: int = 0
    flags: int = 0
    change: int = 0  # mask of the flags that a request sets


class AddressHeader(NamedTuple):
    """The kernel's ``struct ifaddrmsg``."""

    family: int = 0
    prefixlen: int = 0
    flags: int = 0
    scope: int = 0
    ifindex: int = 0


class RouteHeader(NamedTuple):
    """The kernel's ``struct rtmsg``."""

    family: int = 0
    dst_len: int = 0
    src_len: int = 0
    tos: int = 0
    table: int = 0
    protocol: int = 0
    scope: int = 0
    route_type: int = 0
    flags: int = 0


class RuleHeader(NamedTuple):
    """The kernel's ``struct fib_rule_hdr``."""

    family: int = 0
    dst_len: int = 0
    src_len: int = 0
    tos: int = 0
    table: int = 0
    action: int = 0
    flags: int = 0


Header: TypeAlias = LinkHeader | AddressHeader | RouteHeader | RuleHeader
HeaderT = TypeVar("HeaderT", LinkHeader, AddressHeader, RouteHeader, RuleHeader)
_LAYOUTS: dict[type[Header], struct.Struct] = {
    LinkHeader: struct.Struct("=BxHiII"),
    AddressHeader: struct.Struct("=4BI"),
    RouteHeader: struct.Struct("=8BI"),
    RuleHeader: struct.Struct("=5B2xBI"),
}


def request(kind: int, flags: int, header: Header, *attributes: bytes) -> bytes:
    """Encode a request for ``Netlink.ask`` from a header and encoded attributes."""
    body = _LAYOUTS[type(header)].pack(*header) + b"".join(attributes)
    return netlink.request(kind, flags | netlink.NLM_F_ACK, body)


def parse(header_type: type[HeaderT], body: bytes) -> tuple[HeaderT, Attributes]:
    """Split the body of a message into its header and attributes. Raises FormatError."""
    layout = _LAYOUTS[header_type]
    if len(body) < layout.size:
        raise netlink.FormatError("truncated rtnetlink header")
    return header_type._make(layout.unpack_from(body)), netlink.parse_attributes(body, layout.size)


def dump(connection: Netlink, kind: int, selector: HeaderT) -> Iterator[tuple[HeaderT, Attributes]]:
    """Yield the objects of a dump. Non-zero fields of ``selector`` filter it.

    Raises NetworkError.
    """
    for body in connection.ask(request(kind, netlink.NLM_F_DUMP, selector)):
        yield parse(type(selector), body)


def route_protocol(event: Frame) -> int | None:
    """Return the protocol of the route that an event is about; None for all other events."""
    layout = _LAYOUTS[RouteHeader]
    if event.kind not in {RTM_NEWROUTE, RTM_DELROUTE} or len(event.body) < layout.size:
        return None
    return RouteHeader._make(layout.unpack_from(event.body)).protocol


def replace_route(route: Route, ifindex: int) -> bytes:
    """Encode the request that creates or replaces a route of ours through an interface."""
    flags = netlink.NLM_F_CREATE | netlink.NLM_F_REPLACE
    return _route_request(RTM_NEWROUTE, flags, route, ifindex)


def delete_route(route: Route, ifindex: int) -> bytes:
    """Encode the request that deletes a route, if it is ours and leads through the interface."""
    return _route_request(RTM_DELROUTE, 0, route, ifindex)


def _route_request(kind: int, flags: int, route: Route, ifindex: int) -> bytes:
    is_ipv6 = route.prefix.version == 6
    header = RouteHeader(
        family=socket.AF_INET6 if is_ipv6 else socket.AF_INET,
        dst_len=route.prefix.prefixlen,
        protocol=PROTOCOL,
        scope=SCOPE_UNIVERSE if is_ipv6 else SCOPE_LINK,
        route_type=RTN_UNICAST,
    )
    attributes = [
        attribute(RTA_DST, route.prefix.network_address.packed),
        u32_attribute(RTA_OIF, ifindex),
        u32_attribute(RTA_TABLE, route.table),
    ]
    # IPv6 always needs a metric: without one, a deletion removes the first route of any metric.
    if metric := route.metric or (IPV6_DEFAULT_METRIC if is_ipv6 else 0):
        attributes.append(u32_attribute(RTA_PRIORITY, metric))
    if route.source is not None:
        attributes.append(attribute(RTA_PREFSRC, route.source.packed))
    if route.mtu:
        attributes.append(attribute(RTA_METRICS, u32_attribute(RTAX_MTU, route.mtu)))
    return request(kind, flags, header, *attributes)
