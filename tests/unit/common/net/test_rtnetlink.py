"""Route requests, checked with pyroute2's decoder; dumps and events."""

import ipaddress
import socket
import struct
from contextlib import closing
from typing import Any

import pytest
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from wgmap.net import netlink, rtnetlink
from wgmap.net.routes import Route
from wgmap.net.rtnetlink import delete_route, replace_route

NEWROUTE = 24
DELROUTE = 25


def decoded(data: bytes) -> Any:
    message = rtmsg(data)
    message.decode()
    assert message["header"]["length"] == len(data)
    return message


@pytest.mark.parametrize(
    ("prefix", "source", "family", "metric"),
    [("10.66.2.0/24", "10.66.1.1", 2, None), ("fd66:2::/64", "fd66:1::1", 10, 1024)],
)
def test_a_route_as_the_library_reads_it(
    prefix: str, source: str, family: int, metric: int | None
) -> None:
    own = ipaddress.ip_address(source)
    route = Route(ipaddress.ip_network(prefix), "d", own, table=1077, mtu=1300)
    message = decoded(netlink.with_sequence(replace_route(route, 7), 99))
    assert message["header"]["type"] == NEWROUTE
    assert message["header"]["sequence_number"] == 99
    assert (message["family"], message["proto"]) == (family, 87)
    assert f"{message.get_attr('RTA_DST')}/{message['dst_len']}" == prefix
    assert message.get_attr("RTA_PREFSRC") == source
    assert message.get_attr("RTA_OIF") == 7
    assert message.get_attr("RTA_TABLE") == 1077
    assert message.get_attr("RTA_PRIORITY") == metric
    assert message.get_attr("RTA_METRICS").get_attr("RTAX_MTU") == 1300


def test_a_deletion_names_protocol_and_metric() -> None:
    route = Route(ipaddress.ip_network("10.66.2.0/24"), "d", metric=5)
    message = decoded(delete_route(route, 7))
    assert message["header"]["type"] == DELROUTE
    assert (message["proto"], message.get_attr("RTA_PRIORITY")) == (87, 5)


def test_an_interrupted_dump_is_repeated() -> None:
    """An interrupted dump may omit a link that existed the whole time."""
    ours, kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link = struct.pack("=BxHiII", 0, 0, 7, rtnetlink.IFF_UP, 0)
    replies = (
        (1, netlink.NLMSG_DONE, netlink.NLM_F_DUMP_INTR, bytes(4)),
        (2, rtnetlink.RTM_NEWLINK, 0, link),
        (2, netlink.NLMSG_DONE, 0, bytes(4)),
    )
    with ours, kernel, closing(netlink.Netlink()) as connection:
        for sequence, kind, flags, body in replies:
            kernel.send(struct.pack("=IHHII", 16 + len(body), kind, flags, sequence, 0) + body)
        connection._socket = ours
        links = rtnetlink.dump(connection, rtnetlink.RTM_GETLINK, rtnetlink.LinkHeader())
        assert [header.ifindex for header, _ in links] == [7]


@pytest.mark.parametrize(
    ("kind", "protocol"), [(NEWROUTE, 4), (DELROUTE, 4), (rtnetlink.RTM_DELRULE, None)]
)
def test_only_route_events_have_a_protocol(kind: int, protocol: int | None) -> None:
    body = struct.pack("=8BI", socket.AF_INET, 24, 0, 0, 254, 4, 0, 1, 0)
    assert rtnetlink.route_protocol(netlink.Frame(kind, 0, 0, 0, body)) == protocol
