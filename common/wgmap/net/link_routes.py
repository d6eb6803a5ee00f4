"""Reads the routes without a gateway, which lead to the directly connected networks.

A host may have a million routes, and pyroute2 takes 0.2 ms for each. So the kernel leaves out those
of routing daemons, and the others are decoded here. Constants are those of linux/rtnetlink.h.
"""

import errno
import ipaddress
import itertools
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import closing

from wgmap.addresses import IPNetwork
from wgmap.net import netlink
from wgmap.net.errors import named_errors, suppress_errno
from wgmap.net.routes import MAIN_TABLE

_RTM_GETROUTE = 26
_RTN_UNICAST = 1
_RTA_DST = 1
_RTA_OIF = 4
_GATEWAYS = frozenset((5, 18))  # RTA_GATEWAY, RTA_VIA
_PROTOCOLS = 2, 3, 4, 9, 16  # kernel, boot, static, ra, dhcp
_RTMSG = struct.Struct("=BB2xBBxB4x")  # family, prefix length, table, protocol, type


def read() -> Iterator[tuple[IPNetwork, int]]:
    """Yield the prefixes of such routes in the main table, with the indexes of their links.

    A default route does not count. Raises NetworkError.
    """
    bodies = []
    with named_errors("list routes"), closing(netlink.Netlink(socket.NETLINK_ROUTE)) as connection:
        connection.filter_dumps()
        for family, protocol in itertools.product((socket.AF_INET, socket.AF_INET6), _PROTOCOLS):
            selector = _RTMSG.pack(family, 0, MAIN_TABLE, protocol, _RTN_UNICAST)
            request = netlink.request(_RTM_GETROUTE, netlink.NLM_F_DUMP, selector)
            with suppress_errno(errno.ENOENT):  # A table that was never used does not exist.
                bodies += connection.ask(request)
    for body in bodies:
        length = _RTMSG.unpack_from(body)[1]
        attributes = netlink.parse_attributes(body, _RTMSG.size)
        if length and _RTA_OIF in attributes and _GATEWAYS.isdisjoint(attributes):
            prefix = ipaddress.ip_network((attributes[_RTA_DST], length))
            yield prefix, int.from_bytes(attributes[_RTA_OIF], sys.byteorder)
