"""The addresses that count as the Internet."""

from ipaddress import ip_address, ip_network

import pytest

from wgmap.internet import is_public, public_prefixes, subtract

PUBLIC = "1.1.1.1", "168.63.129.17", "203.0.113.2", "223.255.255.255", "2001:db8::1", "2a00::1"
LOCAL = "10.1.2.3", "100.100.100.200", "127.0.0.1", "169.254.169.254", "168.63.129.16", "224.0.0.1"
LOCAL6 = "::1", "::ffff:10.0.0.1", "64:ff9b::a00:1", "2002:a00:1::", "fd00:ec2::254", "fe80::1"


@pytest.mark.parametrize("text", [*PUBLIC, *LOCAL, *LOCAL6])
def test_a_public_address_is_in_exactly_one_public_prefix_and_others_in_none(text: str) -> None:
    address = ip_address(text)
    assert is_public(address) == (text in PUBLIC)
    assert sum(address in prefix for prefix in public_prefixes()) == (text in PUBLIC)


def test_subtraction_splits_keeps_and_removes_prefixes() -> None:
    prefixes = map(ip_network, ("10.0.0.0/8", "192.168.1.0/24", "fd66::/64"))
    holes = map(ip_network, ("10.64.0.0/10", "192.168.0.0/16", "10.64.1.0/24"))
    assert [*map(str, subtract(prefixes, holes))] == ["10.0.0.0/10", "10.128.0.0/9", "fd66::/64"]
