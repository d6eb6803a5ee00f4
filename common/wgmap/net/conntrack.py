"""Adds and deletes conntrack entries. Constants: linux/netfilter/nfnetlink_conntrack.h."""

import errno
import socket
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from ipaddress import IPv4Address, ip_address
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.net import netlink, sysctl
from wgmap.net.errors import named_errors, suppress_errno
from wgmap.net.udp import FAMILIES

_NEW = 0x0100  # NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_NEW
_GET = 0x0101
_DELETE = 0x0102
_HEADER = bytes((socket.AF_INET, 0, 0, 0))  # nfgenmsg
_ALL_FAMILIES = bytes(4)
_CTA_TUPLE_ORIG = 1
_CTA_TUPLE_REPLY = 2
_CTA_STATUS = 3
_CTA_PROTOINFO = 4
_CTA_TIMEOUT = 7
_CTA_LABELS = 22
_CTA_TUPLE_IP = 1
_CTA_TUPLE_PROTO = 2
_CTA_IP_V4_SRC = 1
_CTA_ADDRESSES = {4: (1, 2), 6: (3, 4)}  # source and destination, by IP version
_CTA_PROTO_NUM = 1
_CTA_PORTS = 2, 3
_CTA_PROTOINFO_TCP = 1
_CTA_TCP_STATE = 1
_CTA_TCP_FLAGS = 4, 5  # of the two directions
_CTA_FILTER = 25  # since Linux 5.8
_CTA_FILTER_ORIG_FLAGS = 1
_BY_SOURCE = 1
_ANSWERED = 0b1110  # IPS_SEEN_REPLY, IPS_ASSURED and IPS_CONFIRMED
_TCP_ESTABLISHED = 3
# Only a handshake tells the scale of the windows. So the kernel gives this flag, which turns their
# check off, to each connection that it picks up midway.
_BE_LIBERAL = 0x08
_LABEL_BYTES = 16


class Connection(NamedTuple):
    """The client and server endpoints of a TCP connection, before any NAT."""

    client: Endpoint
    server: Endpoint


def label_mask(label: int) -> bytes:
    """Return the kernel's bit mask for a conntrack label from 0 to 127."""
    return (1 << label).to_bytes(_LABEL_BYTES, sys.byteorder)


def add_established(connections: Iterable[Connection], label: int | None = None) -> None:
    """Add conntrack entries for open TCP connections that have none. Raises NetworkError.

    The kernel stores a ``label`` only while some rule sets labels.
    """
    timeout_s = int(sysctl.read("net", "netfilter", "nf_conntrack_tcp_timeout_established"))
    tcp = netlink.attribute(_CTA_TCP_STATE, bytes((_TCP_ESTABLISHED,)))
    for direction in _CTA_TCP_FLAGS:
        tcp += netlink.attribute(direction, bytes((_BE_LIBERAL, _BE_LIBERAL)))  # value and mask
    state = _nest(_CTA_PROTOINFO, _nest(_CTA_PROTOINFO_TCP, tcp))
    state += netlink.attribute(_CTA_STATUS, _ANSWERED.to_bytes(4))
    state += netlink.attribute(_CTA_TIMEOUT, timeout_s.to_bytes(4))
    if label is not None:
        state += netlink.attribute(_CTA_LABELS, label_mask(label))
    flags = netlink.NLM_F_CREATE | netlink.NLM_F_EXCL | netlink.NLM_F_ACK
    with _connect() as kernel:
        for client, server in connections:
            header = bytes((FAMILIES[client.address.version], 0, 0, 0))
            original = _nest(_CTA_TUPLE_ORIG, _encode_tuple(client, server))
            reply = _nest(_CTA_TUPLE_REPLY, _encode_tuple(server, client))
            with suppress_errno(errno.EEXIST):
                kernel.ask(netlink.request(_NEW, flags, header + original + reply + state))


def delete_picked_up(is_chosen: Callable[[Connection], bool]) -> None:
    """Delete TCP conntrack entries that were picked up midstream, without seeing the handshake.

    Only those that ``is_chosen`` selects are deleted. Raises NetworkError.
    """
    with _connect() as kernel:
        for entry in kernel.ask(netlink.request(_GET, netlink.NLM_F_DUMP, _ALL_FAMILIES)):
            body = entry[len(_HEADER) :]
            flags = netlink.nested(body, _CTA_PROTOINFO, _CTA_PROTOINFO_TCP, _CTA_TCP_FLAGS[0])
            is_picked_up = flags and flags[0] & _BE_LIBERAL
            if is_picked_up and is_chosen(_decode_tuple(netlink.nested(body, _CTA_TUPLE_ORIG))):
                with suppress_errno(errno.ENOENT):  # It has expired meanwhile.
                    kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, entry))


def delete_opened(connections: Iterable[Connection]) -> None:
    """Delete the conntrack entries of these TCP connections. Raises NetworkError.

    An entry stays if it records the opposite direction, with client and server swapped.
    """
    with _connect() as kernel:
        for connection in connections:
            header = bytes((FAMILIES[connection.client.address.version], 0, 0, 0))
            query = header + _nest(_CTA_TUPLE_ORIG, _encode_tuple(*connection))
            with suppress_errno(errno.ENOENT):
                # The kernel finds an entry by either of its directions.
                for entry in kernel.ask(netlink.request(_GET, netlink.NLM_F_ACK, query)):
                    original = netlink.nested(entry[len(_HEADER) :], _CTA_TUPLE_ORIG)
                    if _decode_tuple(original) == connection:
                        kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, query))


def delete_from(source: IPv4Address) -> None:
    """Delete the conntrack entries whose original source is an address. Raises NetworkError."""
    address = netlink.attribute(_CTA_IP_V4_SRC, source.packed)
    query = _nest(_CTA_TUPLE_ORIG, _nest(_CTA_TUPLE_IP, address))
    query += _nest(_CTA_FILTER, netlink.u32_attribute(_CTA_FILTER_ORIG_FLAGS, _BY_SOURCE))
    with _connect() as kernel:
        for entry in kernel.ask(netlink.request(_GET, netlink.NLM_F_DUMP, _HEADER + query)):
            original = netlink.nested(entry[len(_HEADER) :], _CTA_TUPLE_ORIG)
            # An older kernel ignores the filter.
            if netlink.nested(original, _CTA_TUPLE_IP, _CTA_IP_V4_SRC) == source.packed:
                body = _HEADER + _nest(_CTA_TUPLE_ORIG, original)
                with suppress_errno(errno.ENOENT):  # It has expired meanwhile.
                    kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, body))


def flush() -> None:
    """Delete all conntrack entries of this network namespace. Raises NetworkError."""
    with _connect() as kernel:
        kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, _HEADER))


@contextmanager
def _connect() -> Iterator[netlink.Netlink]:
    with (
        named_errors("connections, which need the kernel module nf_conntrack_netlink"),
        closing(netlink.Netlink(netlink.NETLINK_NETFILTER)) as kernel,
    ):
        yield kernel


def _encode_tuple(source: Endpoint, destination: Endpoint) -> bytes:
    addresses = b""
    ports = netlink.attribute(_CTA_PROTO_NUM, bytes((socket.IPPROTO_TCP,)))
    for end, (address, port) in enumerate((source, destination)):
        addresses += netlink.attribute(_CTA_ADDRESSES[address.version][end], address.packed)
        ports += netlink.attribute(_CTA_PORTS[end], port.to_bytes(2))
    return _nest(_CTA_TUPLE_IP, addresses) + _nest(_CTA_TUPLE_PROTO, ports)


def _decode_tuple(data: bytes) -> Connection:
    addresses = netlink.parse_attributes(netlink.nested(data, _CTA_TUPLE_IP))
    ports = netlink.parse_attributes(netlink.nested(data, _CTA_TUPLE_PROTO))
    version = 4 if _CTA_IP_V4_SRC in addresses else 6
    client, server = (
        Endpoint(ip_address(addresses[address]), int.from_bytes(ports[port]))
        for address, port in zip(_CTA_ADDRESSES[version], _CTA_PORTS, strict=True)
    )
    return Connection(client, server)


def _nest(kind: int, content: bytes) -> bytes:
    return netlink.attribute(kind | netlink.NLA_F_NESTED, content)
