"""Which packets are carried; the errors that the senders of others get, and who never gets one."""

import ipaddress
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.agent_sim.host import ip_packet
from wgmap.addresses import IPAddress
from wgmap_agent.core import packet as ip
from wgmap_agent.core.packet import Header
from wgmap_agent.core.types import Refusal

A4, B4 = ipaddress.ip_address("10.66.1.1"), ipaddress.ip_address("10.66.2.1")
A6, B6 = ipaddress.ip_address("fd66::1"), ipaddress.ip_address("fd66::2")
OWN = ipaddress.ip_network("10.66.1.0/24"), ipaddress.ip_network("fd66::1/128")
OVERLAY = ipaddress.ip_network("10.66.0.0/16"), ipaddress.ip_network("fd66::/64")
UDP, ICMP, ICMPV6 = 17, 1, 58


def test_addresses_of_both_families() -> None:
    assert ip.read(ip_packet(A4, B4, b"x")) == Header(A4, B4)
    assert ip.read(ip_packet(A6, B6, b"x")) == Header(A6, B6)


EDGES = [
    ipaddress.ip_address(int(ipaddress.ip_network(text)[at]) + shift)
    for text in ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "240.0.0.0/4")
    for at in (0, -1)
    for shift in (-1, 0, 1)
    if 0 <= int(ipaddress.ip_network(text)[at]) + shift < 1 << 32
] + [ipaddress.ip_address(text) for text in ("::", "::1", "::2", "fe7f::", "fe80::", "febf::ff",
                                             "fec0::", "feff::", "ff00::", "ffff::")]  # fmt: skip


@given(st.sampled_from(EDGES) | st.ip_addresses())
def test_one_host_is_what_the_library_takes_for_none_of_the_others(
    address: ipaddress.IPv4Address | ipaddress.IPv6Address,
) -> None:
    other = (
        address.is_multicast
        or address.is_unspecified
        or address.is_loopback
        or address.is_link_local
        or str(address) == "255.255.255.255"
    )
    assert ip.is_unicast(address) is not other


@pytest.mark.parametrize(
    "packet",
    [
        b"",
        b"\x45",
        bytes(20),
        bytes(70_000),
        ip_packet(A4, B4, b"x")[:-1],
        ip_packet(A6, B6, b"x")[:-1],
        ip_packet(A6, B6, b"")[:39],
        b"\x44" + ip_packet(A4, B4, b"")[1:],
        b"\x4f" + ip_packet(A4, B4, b"")[1:],
        b"\x75" + ip_packet(A4, B4, b"")[1:],
    ],
)
def test_what_is_no_whole_packet_is_none(packet: bytes) -> None:
    assert ip.read(packet) is None


@given(st.binary(max_size=120))
def test_any_bytes_are_read_without_an_error(data: bytes) -> None:
    header = ip.read(data)
    assert header is None or header.source.version == header.destination.version


@pytest.mark.parametrize(
    ("source", "destination", "expected"),
    [
        ("10.66.1.1", "10.66.2.1", None),
        ("10.66.1.77", "10.66.2.1", None),  # a host behind us
        ("fd66::1", "fd66::2", None),
        ("10.66.1.1", "224.0.0.1", "not_unicast"),
        ("10.66.1.1", "255.255.255.255", "not_unicast"),
        ("10.66.1.1", "0.0.0.0", "not_unicast"),
        ("fe80::1", "ff02::2", "not_unicast"),
        ("fe80::1", "fd66::2", "not_unicast"),
        ("0.0.0.0", "10.66.2.1", "not_unicast"),
        ("10.66.1.1", "192.0.2.1", "outside_overlay"),
        ("10.66.1.1", "10.66.1.2", "to_own_prefix"),
        ("192.0.2.11", "10.66.2.1", "foreign_source"),
        ("10.66.9.1", "10.66.2.1", "foreign_source"),
    ],
)
def test_which_packets_are_carried(source: str, destination: str, expected: str | None) -> None:
    header = Header(ipaddress.ip_address(source), ipaddress.ip_address(destination))
    assert ip.drop_reason(header, OWN, OVERLAY) is expected


# ------------------------------------------------------------------------------------- ICMP errors


def v4(
    payload: bytes = b"x" * 8,
    *,
    source: IPAddress = A4,
    destination: IPAddress = B4,
    protocol: int = UDP,
    flags: int = 0,
) -> bytes:
    size = 20 + len(payload)
    fields = struct.pack("!BBHHHBBH", 0x45, 0, size, 7, flags, 63, protocol, 0)
    return fields + source.packed + destination.packed + payload


def v6(
    payload: bytes = b"x" * 8,
    *,
    source: IPAddress = A6,
    destination: IPAddress = B6,
    following: int = UDP,
) -> bytes:
    fields = struct.pack("!IHBB", 6 << 28, len(payload), following, 63)
    return fields + source.packed + destination.packed + payload


def checksum(data: bytes) -> int:
    """Sum as RFC 1071 does; 0 where a checksum is right."""
    total = sum(struct.unpack(f"!{(len(data) + 1) // 2}H", data + bytes(len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


@pytest.mark.parametrize(
    ("packet", "refusal", "kind", "code"),
    [
        (v4(flags=0x4000), Refusal.UNREACHABLE, 3, 1),
        (v4(b"odd"), Refusal.PROHIBITED, 3, 13),
        (v6(), Refusal.UNREACHABLE, 1, 3),
        (v6(), Refusal.PROHIBITED, 1, 1),
    ],
)
def test_the_sender_gets_its_packet_back_and_the_reason(
    packet: bytes, refusal: Refusal, kind: int, code: int
) -> None:
    answer = ip.error(packet, refusal)
    about = ip.read(packet)
    assert answer is not None
    assert about is not None
    assert answer[0] == about.source
    assert answer[1][:2] == bytes((kind, code))
    assert answer[1][4:] == bytes(4) + packet
    assert checksum(answer[1]) == 0 or about.source.version == 6  # the kernel writes that one


def test_an_error_quotes_no_more_than_the_rfcs_allow() -> None:
    for packet, header, most in ((v4(b"x" * 1400), 20, 576), (v6(b"x" * 1400), 40, 1280)):
        answer = ip.error(packet, Refusal.UNREACHABLE)
        assert answer is not None
        assert header + len(answer[1]) == most


def _fragment_v6(offset: int, following: int = UDP, payload: bytes = b"x" * 8) -> bytes:
    head = struct.pack("!BBHI", following, 0, offset << 3 | 1, 99)
    return v6(head + payload, following=44)


@pytest.mark.parametrize(
    "packet",
    [
        pytest.param(v4(b"\x03\x01" + b"\0" * 6, protocol=ICMP), id="icmp error"),
        pytest.param(v4(b"\x2a\x00" + b"\0" * 6, protocol=ICMP), id="unknown icmp type"),
        pytest.param(v4(b"", protocol=ICMP), id="icmp without a type"),
        pytest.param(v4(flags=0x2001), id="later fragment"),
        pytest.param(v4(source=ipaddress.ip_address("0.0.0.0")), id="no source"),
        pytest.param(v4(source=ipaddress.ip_address("127.0.0.1")), id="loopback source"),
        pytest.param(v4(source=ipaddress.ip_address("255.255.255.255")), id="broadcast source"),
        pytest.param(v4(destination=ipaddress.ip_address("224.0.0.1")), id="multicast"),
        pytest.param(v4()[:19], id="short"),
        pytest.param(b"", id="empty"),
    ],
)
def test_no_answer_in_ipv4_to(packet: bytes) -> None:
    assert ip.error(packet, Refusal.UNREACHABLE) is None


@pytest.mark.parametrize(
    "packet",
    [
        pytest.param(v6(b"\x01\x03" + b"\0" * 6, following=ICMPV6), id="icmpv6 error"),
        pytest.param(v6(b"\x89\x00" + b"\0" * 6, following=ICMPV6), id="redirect"),
        pytest.param(v6(b"", following=ICMPV6), id="icmpv6 without a type"),
        pytest.param(
            v6(b"\x3a\x00" + b"\0" * 6 + b"\x01\x03" + b"\0" * 6, following=60),
            id="icmpv6 error behind destination options",
        ),
        pytest.param(v6(b"\x3a\x00", following=0), id="cut off extension header"),
        pytest.param(_fragment_v6(5), id="later fragment"),
        pytest.param(_fragment_v6(0, ICMPV6, b"\x01\x00" + b"\0" * 6), id="error in fragment"),
        pytest.param(v6(source=ipaddress.ip_address("::")), id="no source"),
        pytest.param(v6(source=ipaddress.ip_address("ff02::1")), id="multicast source"),
        pytest.param(v6(destination=ipaddress.ip_address("ff02::1")), id="multicast"),
        pytest.param(v6()[:39], id="short"),
    ],
)
def test_no_answer_in_ipv6_to(packet: bytes) -> None:
    assert ip.error(packet, Refusal.UNREACHABLE) is None


def test_what_may_be_answered_is() -> None:
    echo4 = v4(b"\x08\x00" + b"\0" * 6, protocol=ICMP)
    echo6 = v6(b"\x80\x00" + b"\0" * 6, following=ICMPV6)
    first4 = v4(flags=0x2000)
    assert ip.error(echo4, Refusal.UNREACHABLE) is not None
    assert ip.error(first4, Refusal.UNREACHABLE) is not None
    assert ip.error(echo6, Refusal.UNREACHABLE) is not None
    assert ip.error(_fragment_v6(0), Refusal.UNREACHABLE) is not None
