"""Deletes tracked connections. Constants are from linux/netfilter/nfnetlink_conntrack.h."""

import errno
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from ipaddress import IPv4Address

from wgmap.net import netlink
from wgmap.net.errors import named_errors, suppress_errno

_GET = 0x0101  # NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_GET
_DELETE = 0x0102
_HEADER = bytes((socket.AF_INET, 0, 0, 0))  # nfgenmsg
_CTA_TUPLE_ORIG = 1
_CTA_TUPLE_IP = 1
_CTA_IP_V4_SRC = 1
_CTA_FILTER = 25  # since Linux 5.8
_CTA_FILTER_ORIG_FLAGS = 1
_BY_SOURCE = 1


def delete_from(source: IPv4Address) -> None:
    """Delete the connections that an address has opened. Raises NetworkError."""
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
    """Delete all connections of this network namespace. Raises NetworkError."""
    with _connect() as kernel:
        kernel.ask(netlink.request(_DELETE, netlink.NLM_F_ACK, _HEADER))


@contextmanager
def _connect() -> Iterator[netlink.Netlink]:
    with (
        named_errors("connections, which need the kernel module nf_conntrack_netlink"),
        closing(netlink.Netlink(netlink.NETLINK_NETFILTER)) as kernel,
    ):
        yield kernel


def _nest(kind: int, content: bytes) -> bytes:
    return netlink.attribute(kind | netlink.NLA_F_NESTED, content)
