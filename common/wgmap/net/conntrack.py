"""Adds and deletes conntrack entries."""

import errno
import socket
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from ipaddress import IPv4Address, ip_address
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.net import netfilter as nf
from wgmap.net import netlink, sysctl
from wgmap.net.errors import named_errors, suppress_errno
from wgmap.net.udp import FAMILIES

_NEW = nf.Subsystem.CTNETLINK << 8 | nf.CtMsg.NEW
_GET = nf.Subsystem.CTNETLINK << 8 | nf.CtMsg.GET
_DELETE = nf.Subsystem.CTNETLINK << 8 | nf.CtMsg.DELETE
_HEADER = bytes((socket.AF_INET, 0, 0, 0))  # nfgenmsg
_ALL_FAMILIES = bytes(4)
# The attributes for the source and the destination; those of addresses by IP version.
_ADDRESSES = {4: (nf.CtaIp.V4_SRC, nf.CtaIp.V4_DST), 6: (nf.CtaIp.V6_SRC, nf.CtaIp.V6_DST)}
_PORTS = nf.CtaProto.SRC_PORT, nf.CtaProto.DST_PORT
_BY_SOURCE = 1  # CTA_FILTER_F_CTA_IP_SRC, which no public header has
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
    tcp = netlink.attribute(nf.CtaTcp.STATE, bytes((_TCP_ESTABLISHED,)))
    for direction in (nf.CtaTcp.FLAGS_ORIGINAL, nf.CtaTcp.FLAGS_REPLY):
        tcp += netlink.attribute(direction, bytes((_BE_LIBERAL, _BE_LIBERAL)))  # value and mask
    state = _nest(nf.Cta.PROTOINFO, _nest(nf.CtaProtoinfo.TCP, tcp))
    state += netlink.attribute(nf.Cta.STATUS, _ANSWERED.to_bytes(4))
    state += netlink.attribute(nf.Cta.TIMEOUT, timeout_s.to_bytes(4))
    if label is not None:
        state += netlink.attribute(nf.Cta.LABELS, label_mask(label))
    flags = netlink.NLM_F_CREATE | netlink.NLM_F_EXCL | netlink.NLM_F_ACK
    with _connect() as kernel:
        for client, server in connections:
            header = bytes((FAMILIES[client.address.version], 0, 0, 0))
            original = _nest(nf.Cta.TUPLE_ORIG, _encode_tuple(client, server))
            reply = _nest(nf.Cta.TUPLE_REPLY, _encode_tuple(server, client))
            with suppress_errno(errno.EEXIST):
                kernel.ask(netlink.request(_NEW, flags, header + original + reply + state))


def delete_picked_up(is_chosen: Callable[[Connection], bool]) -> None:
    """Delete TCP conntrack entries that were picked up midstream, without seeing the handshake.

    Only those that ``is_chosen`` selects are deleted. Raises NetworkError.
    """
    with _connect() as kernel:
        for entry in kernel.ask(netlink.request(_GET, netlink.NLM_F_DUMP, _ALL_FAMILIES)):
            body = entry[len(_HEADER) :]
            tcp = netlink.nested(body, nf.Cta.PROTOINFO, nf.CtaProtoinfo.TCP)
            flags = netlink.nested(tcp, nf.CtaTcp.FLAGS_ORIGINAL)
            is_picked_up = flags and flags[0] & _BE_LIBERAL
            if is_picked_up and is_chosen(_decode_tuple(netlink.nested(body, nf.Cta.TUPLE_ORIG))):
                with suppress_errno(errno.ENOENT):  # It has expired meanwhile.
                    kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, entry))


def delete_opened(connections: Iterable[Connection]) -> None:
    """Delete the conntrack entries of these TCP connections. Raises NetworkError.

    An entry stays if it records the opposite direction, with client and server swapped.
    """
    with _connect() as kernel:
        for connection in connections:
            header = bytes((FAMILIES[connection.client.address.version], 0, 0, 0))
            query = header + _nest(nf.Cta.TUPLE_ORIG, _encode_tuple(*connection))
            with suppress_errno(errno.ENOENT):
                # The kernel finds an entry by either of its directions.
                for entry in kernel.ask(netlink.request(_GET, netlink.NLM_F_ACK, query)):
                    original = netlink.nested(entry[len(_HEADER) :], nf.Cta.TUPLE_ORIG)
                    if _decode_tuple(original) == connection:
                        kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, query))


def delete_from(source: IPv4Address) -> None:
    """Delete the conntrack entries whose original source is an address. Raises NetworkError."""
    address = netlink.attribute(nf.CtaIp.V4_SRC, source.packed)
    query = _nest(nf.Cta.TUPLE_ORIG, _nest(nf.CtaTuple.IP, address))
    query += _nest(nf.Cta.FILTER, netlink.u32_attribute(nf.CtaFilter.ORIG_FLAGS, _BY_SOURCE))
    with _connect() as kernel:
        for entry in kernel.ask(netlink.request(_GET, netlink.NLM_F_DUMP, _HEADER + query)):
            original = netlink.nested(entry[len(_HEADER) :], nf.Cta.TUPLE_ORIG)
            # An older kernel ignores the filter.
            if netlink.nested(original, nf.CtaTuple.IP, nf.CtaIp.V4_SRC) == source.packed:
                body = _HEADER + _nest(nf.Cta.TUPLE_ORIG, original)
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
    ports = netlink.attribute(nf.CtaProto.NUM, bytes((socket.IPPROTO_TCP,)))
    for end, (address, port) in enumerate((source, destination)):
        addresses += netlink.attribute(_ADDRESSES[address.version][end], address.packed)
        ports += netlink.attribute(_PORTS[end], port.to_bytes(2))
    return _nest(nf.CtaTuple.IP, addresses) + _nest(nf.CtaTuple.PROTO, ports)


def _decode_tuple(data: bytes) -> Connection:
    addresses = netlink.parse_attributes(netlink.nested(data, nf.CtaTuple.IP))
    ports = netlink.parse_attributes(netlink.nested(data, nf.CtaTuple.PROTO))
    version = 4 if nf.CtaIp.V4_SRC in addresses else 6
    client, server = (
        Endpoint(ip_address(addresses[address]), int.from_bytes(ports[port]))
        for address, port in zip(_ADDRESSES[version], _PORTS, strict=True)
    )
    return Connection(client, server)


def _nest(kind: int, content: bytes) -> bytes:
    return netlink.attribute(kind | netlink.NLA_F_NESTED, content)
