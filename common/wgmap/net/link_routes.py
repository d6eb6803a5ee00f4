"""Reads the host's own routes, with each one's output interface and its carrier state.

A host may have a million routes, and pyroute2 takes 0.2 ms for each. So the kernel leaves out those
of routing daemons, and the others are decoded here. Constants are those of linux/rtnetlink.h.
"""

import errno
import ipaddress
import itertools
import socket
import struct
import sys
from contextlib import closing
from typing import NamedTuple

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net import netlink
from wgmap.net.errors import NetworkError, named_errors, suppress_errno
from wgmap.net.routes import MAIN_TABLE
from wgmap.net.udp import FAMILIES

_RTM_GETROUTE = 26
_RTN_UNICAST = 1
_RTA_DST = 1
_RTA_OIF = 4
_RTA_MARK = 16
_RTNH_F_LINKDOWN = 16
_RTM_F_FIB_MATCH = 0x2000
_GATEWAYS = frozenset((5, 18))  # RTA_GATEWAY, RTA_VIA
_PROTOCOLS = 2, 3, 4, 9, 16  # kernel, boot, static, ra, dhcp
_RTMSG = struct.Struct("=BB2xBBxBI")  # family, prefix length, table, protocol, type, flags


class LinkRoute(NamedTuple):
    """A route in the host's routing table, with its output interface and carrier state."""

    prefix: IPNetwork
    link: int  # its index; 0 if the route has several
    is_connected: bool  # It has no gateway, and is no default route.
    has_carrier: bool


def read(limit: int) -> list[LinkRoute]:
    """Return up to ``limit`` routes of the main table, the connected networks first.

    The routes of routing daemons are missing. Raises NetworkError.
    """
    bodies = _dump(socket.AF_INET, socket.AF_INET6)
    bodies.sort(key=_is_connected, reverse=True)
    return [_parse(body) for body in bodies[:limit]]


def read_connected(limit: int, *, outside: ipaddress.IPv4Network) -> list[IPNetwork]:
    """Return up to ``limit`` connected IPv4 networks, except those within ``outside``.

    Thousands of routes in there cost little, as they are not decoded. Raises NetworkError.
    """
    ignored = range(int(outside.network_address), int(outside.broadcast_address) + 1)
    networks = []
    for body in _dump(socket.AF_INET):
        length = _RTMSG.unpack_from(body)[1]
        address = int.from_bytes(netlink.parse_attributes(body, _RTMSG.size).get(_RTA_DST, b""))
        is_ignored = length >= outside.prefixlen and address in ignored
        if not is_ignored and _is_connected(body):
            networks.append(_parse(body).prefix)
    return networks[:limit]


def _dump(*families: int) -> list[bytes]:
    bodies = []
    with named_errors("list routes"), closing(netlink.Netlink(socket.NETLINK_ROUTE)) as connection:
        connection.filter_dumps()
        for family, protocol in itertools.product(families, _PROTOCOLS):
            selector = _RTMSG.pack(family, 0, MAIN_TABLE, protocol, _RTN_UNICAST, 0)
            request = netlink.request(_RTM_GETROUTE, netlink.NLM_F_DUMP, selector)
            with suppress_errno(errno.ENOENT):  # A table that was never used does not exist.
                bodies += connection.ask(request)
    return bodies


def look_up(address: IPAddress, mark: int = 0) -> LinkRoute | None:
    """Look up the kernel's route to an address for packets with an fwmark, or return None."""
    body = _RTMSG.pack(FAMILIES[address.version], address.max_prefixlen, 0, 0, 0, _RTM_F_FIB_MATCH)
    body += netlink.attribute(_RTA_DST, address.packed)
    body += netlink.attribute(_RTA_MARK, mark.to_bytes(4, sys.byteorder))
    with named_errors("find a route"), closing(netlink.Netlink(socket.NETLINK_ROUTE)) as connection:
        try:
            [reply] = connection.ask(netlink.request(_RTM_GETROUTE, netlink.NLM_F_ACK, body))
        except NetworkError:
            return None
    return _parse(reply)


def _is_connected(body: bytes) -> bool:
    length = _RTMSG.unpack_from(body)[1]
    attributes = netlink.parse_attributes(body, _RTMSG.size)
    return bool(length) and _RTA_OIF in attributes and _GATEWAYS.isdisjoint(attributes)


def _parse(body: bytes) -> LinkRoute:
    family, length, *_, flags = _RTMSG.unpack_from(body)
    attributes = netlink.parse_attributes(body, _RTMSG.size)
    unspecified = bytes(4 if family == socket.AF_INET else 16)
    return LinkRoute(
        prefix=ipaddress.ip_network((attributes.get(_RTA_DST, unspecified), length)),
        link=int.from_bytes(attributes.get(_RTA_OIF, b""), sys.byteorder),
        is_connected=_is_connected(body),
        has_carrier=not flags & _RTNH_F_LINKDOWN,
    )
