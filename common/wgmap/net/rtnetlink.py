"""Links, addresses, routes and rules by rtnetlink(7), written and read as bytes.

Agents use this instead of pyroute2, which takes 0.3 ms for each route, also on the path of a first
packet, and 11 MB of memory. Constants have the names of linux/netlink.h and linux/rtnetlink.h.
"""

import errno
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeAlias

from wgmap.net.errors import NetworkError
from wgmap.net.routes import Route

PROTOCOL = 87  # rtm_protocol of our routes: `ip route` shows "proto 87"; others' are not touched
NLM_F_REQUEST, NLM_F_ACK, NLM_F_DUMP_INTR, NLM_F_DUMP = 0x1, 0x4, 0x10, 0x300
NLMSG_ERROR, NLMSG_DONE = 2, 3
RTM_NEWLINK, RTM_DELLINK, RTM_GETLINK = 16, 17, 18
RTM_NEWADDR, RTM_DELADDR, RTM_GETADDR = 20, 21, 22
RTM_NEWROUTE, RTM_DELROUTE, RTM_GETROUTE = 24, 25, 26
RTM_NEWRULE, RTM_DELRULE, RTM_GETRULE = 32, 33, 34
IFLA_IFNAME, IFLA_MTU, IFLA_TXQLEN, IFLA_LINKINFO = 3, 4, 13, 18
RTA_DST, RTA_OIF, RTA_PRIORITY, RTA_PREFSRC, RTA_METRICS, RTA_TABLE = 1, 4, 6, 7, 8, 15
NETLINK_NETFILTER, NFTABLES_GROUP = 12, 1 << 6  # the latter as a mask (netfilter/nfnetlink.h)
IFLA_INFO_KIND, RTAX_MTU = 1, 2  # inside IFLA_LINKINFO, and inside RTA_METRICS
SCOPE_UNIVERSE, SCOPE_LINK = 0, 253
IPV6_DEFAULT_METRIC = 1024

RECEIVE_BYTES = 1 << 16
HEADER = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence, port
LINK = struct.Struct("=BxHiII")  # ifinfomsg: family, type, index, flags, which flags change
ADDRESS = struct.Struct("=4BI")  # ifaddrmsg: family, length, flags, scope, index
# rtmsg: family, length, -, -, table, protocol, scope, type, flags; fib_rule_hdr is like it, with
# the action in the place of the type.
ROUTE = struct.Struct("=8BI")
NEW = 0x400 | 0x200  # flags: make it, unless it is there (EEXIST)
Attributes: TypeAlias = dict[int, bytes]

_REPLACE = 0x400 | 0x100  # flags: make it, or replace it
_RTN_UNICAST = 1
_SOL_NETLINK, _STRICT = 270, 12
_ATTRIBUTE = struct.Struct("=HH")  # rtattr: length, type


class Netlink:
    """A socket of the calling thread's network namespace; the kernel answers while we ask."""

    def __init__(self, protocol: int = socket.NETLINK_ROUTE) -> None:
        """Open it; raises OSError."""
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
        self._socket.setsockopt(_SOL_NETLINK, _STRICT, 1)  # dumps hold only what is asked for
        self._socket.bind((0, 0))
        self.port: int = self._socket.getsockname()[0]  # by which the kernel knows our changes
        self.close = self._socket.close
        self._sequence = 0

    def dump(
        self, kind: int, form: struct.Struct, *wanted: int
    ) -> Iterator[tuple[tuple[int, ...], Attributes]]:
        """Yield headers and attributes; ``wanted``: the first bytes of the header; NetworkError."""
        request = bytes(wanted).ljust(form.size, b"\0")
        write = partial(message, kind, NLM_F_DUMP, request)
        for body in self.ask(write):
            yield form.unpack_from(body), attributes(body[form.size :])

    def ask(self, write: Callable[[int], bytes], again: int = 4) -> list[bytes]:
        """Send what is written with a sequence number; return the answers. NetworkError."""
        self._sequence = (self._sequence + 1) & 0xFFFFFFFF
        bodies: list[bytes] = []
        changed = 0  # whether what is listed changed meanwhile: something may be missing then
        try:
            self._socket.send(write(self._sequence))
            while True:
                received = self._socket.recv(RECEIVE_BYTES)
                for (_, kind, flags, sequence, _), body in parts(received, HEADER):
                    changed |= flags & NLM_F_DUMP_INTR
                    if kind not in {NLMSG_ERROR, NLMSG_DONE}:
                        bodies.append(body)
                    elif sequence == self._sequence:
                        if code := -int.from_bytes(body[:4], sys.byteorder, signed=True):
                            raise NetworkError("refused by the kernel", code)
                        return self.ask(write, again - 1) if changed and again else bodies
        except OSError as error:
            raise NetworkError("netlink", error.errno or errno.EIO) from error


def listen(protocol: int, groups: int) -> socket.socket:
    """Open a non-blocking socket for the events of a mask of groups; raises OSError."""
    events = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    events.bind((0, groups))
    return events


def replace_route(route: Route, index: int, protocol: int, sequence: int) -> bytes:
    """Write the request that makes or replaces a route over the interface ``index``."""
    return message(RTM_NEWROUTE, _REPLACE, _body(route, index, protocol), sequence)


def delete_route(route: Route, index: int, protocol: int, sequence: int) -> bytes:
    """Write the request that deletes a route, if it is ``protocol``'s and over ``index``."""
    return message(RTM_DELROUTE, 0, _body(route, index, protocol), sequence)


def _body(route: Route, index: int, protocol: int) -> bytes:
    ipv6 = route.prefix.version == 6
    family, scope = (socket.AF_INET6, SCOPE_UNIVERSE) if ipv6 else (socket.AF_INET, SCOPE_LINK)
    fields = [
        ROUTE.pack(family, route.prefix.prefixlen, 0, 0, 0, protocol, scope, _RTN_UNICAST, 0),
        attribute(RTA_DST, route.prefix.network_address.packed),
        attribute(RTA_OIF, index),
        attribute(RTA_TABLE, route.table),
    ]
    # Always given for IPv6: a deletion without it takes the first route of whatever metric.
    if metric := route.metric or (IPV6_DEFAULT_METRIC if ipv6 else 0):
        fields.append(attribute(RTA_PRIORITY, metric))
    if route.source is not None:
        fields.append(attribute(RTA_PREFSRC, route.source.packed))
    if route.mtu:
        fields.append(attribute(RTA_METRICS, attribute(RTAX_MTU, route.mtu)))
    return b"".join(fields)


def message(kind: int, flags: int, body: bytes, sequence: int) -> bytes:
    """Write a request; the kernel acknowledges what is no dump."""
    flags |= NLM_F_REQUEST | NLM_F_ACK
    return HEADER.pack(HEADER.size + len(body), kind, flags, sequence, 0) + body


def parts(data: bytes, form: struct.Struct) -> Iterator[tuple[tuple[int, ...], bytes]]:
    """Yield header and content of messages or attributes: their headers begin with the length."""
    offset = 0
    while offset + form.size <= len(data):
        header = form.unpack_from(data, offset)
        if header[0] < form.size:
            return
        yield header, data[offset + form.size : offset + header[0]]
        offset += (header[0] + 3) & ~3


def attributes(data: bytes) -> Attributes:
    """Read attributes, by their types."""
    return {kind: value for (_, kind), value in parts(data, _ATTRIBUTE)}


def attribute(kind: int, value: bytes | int) -> bytes:
    """Write an attribute; a number has 32 bits."""
    data = struct.pack("=I", value) if isinstance(value, int) else value
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(data), kind) + data + bytes(-len(data) % 4)


def number(data: bytes | None) -> int:
    """Read a number; none is 0."""
    return int.from_bytes(data or b"", sys.byteorder)
