"""IP packets: parsing, the filter for outgoing packets, and ICMP errors."""

import ipaddress
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.sim.agents.application import ip_packet
from wgmap.addresses import IPAddress
from wgmap_agent.core import packet as ip
from wgmap_agent.core.packet import Header
from wgmap_agent.core.types import Refusal

A4, B4 = ipaddress.ip_address("10.66.1.1"), ipaddress.ip_address("10.66.2.1")
A6, B6 = ipaddress.ip_address("fd66::1"), ipaddress.ip_address("fd66::2")
OWN = ipaddress.ip_network("10.66.1.0/24"), ipaddress.ip_network("fd66::1/128")
OVERLAY = ipaddress.ip_network("10.66.0.0/16"), ipaddress.ip_network("fd66::/64")
UDP, ICMP, ICMPV6 = 17, 1, 58


def test_the_addresses_are_read_in_both_families() -> None:
    assert ip.read_header(ip_packet(A4, B4, b"x")) == Header(A4, B4)
    assert ip.read_header(ip_packet(A6, B6, b"x")) == Header(A6, B6)


EDGES = [
    ipaddress.ip_address(int(ipaddress.ip_network(text)[at]) + shift)
    for text in ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "240.0.0.0/4")
    for at in (0, -1)
    for shift in (-1, 0, 1)
    if 0 <= int(ipaddress.ip_network(text)[at]) + shift < 1 << 32
] + [ipaddress.ip_address(text) for text in ("::", "::1", "::2", "fe7f::", "fe80::", "febf::ff",
                                             "fec0::", "feff::", "ff00::", "ffff::")]  # fmt: skip


@given(st.sampled_from(EDGES) | st.ip_addresses())
def test_is_unicast_agrees_with_the_standard_library(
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
def test_an_incomplete_packet_has_no_header(packet: bytes) -> None:
    assert ip.read_header(packet) is None


@given(st.binary(max_size=120))
def test_parsing_arbitrary_bytes_as_an_ip_header_raises_no_exception(data: bytes) -> None:
    header = ip.read_header(data)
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
def test_each_disallowed_outgoing_packet_gets_its_drop_reason(
    source: str, destination: str, expected: str | None
) -> None:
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
    next_header: int = UDP,
) -> bytes:
    fields = struct.pack("!IHBB", 6 << 28, len(payload), next_header, 63)
    return fields + source.packed + destination.packed + payload


def checksum(data: bytes) -> int:
    """Return the checksum of RFC 1071, which is 0 for a message with a valid one."""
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
def test_an_icmp_error_goes_to_the_sender_and_quotes_the_packet(
    packet: bytes, refusal: Refusal, kind: int, code: int
) -> None:
    answer = ip.icmp_error(packet, refusal)
    header = ip.read_header(packet)
    assert answer is not None
    assert header is not None
    assert answer[0] == header.source
    assert answer[1][:2] == bytes((kind, code))
    assert answer[1][4:] == bytes(4) + packet
    assert checksum(answer[1]) == 0 or header.source.version == 6  # The kernel fills that in.


def test_an_icmp_error_quotes_no_more_than_the_rfcs_allow() -> None:
    for packet, header_bytes, max_bytes in (
        (v4(b"x" * 1400), 20, 576),
        (v6(b"x" * 1400), 40, 1280),
    ):
        answer = ip.icmp_error(packet, Refusal.UNREACHABLE)
        assert answer is not None
        assert header_bytes + len(answer[1]) == max_bytes


def _fragment_v6(offset: int, next_header: int = UDP, payload: bytes = b"x" * 8) -> bytes:
    head = struct.pack("!BBHI", next_header, 0, offset << 3 | 1, 99)
    return v6(head + payload, next_header=44)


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
def test_no_icmp_error_is_sent_for_ipv4_packets_that_the_rfcs_exempt(packet: bytes) -> None:
    assert ip.icmp_error(packet, Refusal.UNREACHABLE) is None


@pytest.mark.parametrize(
    "packet",
    [
        pytest.param(v6(b"\x01\x03" + b"\0" * 6, next_header=ICMPV6), id="icmpv6 error"),
        pytest.param(v6(b"\x89\x00" + b"\0" * 6, next_header=ICMPV6), id="redirect"),
        pytest.param(v6(b"", next_header=ICMPV6), id="icmpv6 without a type"),
        pytest.param(
            v6(b"\x3a\x00" + b"\0" * 6 + b"\x01\x03" + b"\0" * 6, next_header=60),
            id="icmpv6 error behind destination options",
        ),
        pytest.param(v6(b"\x3a\x00", next_header=0), id="cut off extension header"),
        pytest.param(_fragment_v6(5), id="later fragment"),
        pytest.param(_fragment_v6(0, ICMPV6, b"\x01\x00" + b"\0" * 6), id="error in fragment"),
        pytest.param(v6(source=ipaddress.ip_address("::")), id="no source"),
        pytest.param(v6(source=ipaddress.ip_address("ff02::1")), id="multicast source"),
        pytest.param(v6(destination=ipaddress.ip_address("ff02::1")), id="multicast"),
        pytest.param(v6()[:39], id="short"),
    ],
)
def test_no_icmp_error_is_sent_for_ipv6_packets_that_the_rfcs_exempt(packet: bytes) -> None:
    assert ip.icmp_error(packet, Refusal.UNREACHABLE) is None


def test_echo_requests_and_first_fragments_cause_an_icmp_error() -> None:
    echo4 = v4(b"\x08\x00" + b"\0" * 6, protocol=ICMP)
    echo6 = v6(b"\x80\x00" + b"\0" * 6, next_header=ICMPV6)
    first4 = v4(flags=0x2000)
    assert ip.icmp_error(echo4, Refusal.UNREACHABLE) is not None
    assert ip.icmp_error(first4, Refusal.UNREACHABLE) is not None
    assert ip.icmp_error(echo6, Refusal.UNREACHABLE) is not None
    assert ip.icmp_error(_fragment_v6(0), Refusal.UNREACHABLE) is not None
