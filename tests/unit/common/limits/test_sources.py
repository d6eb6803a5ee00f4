"""Rate-limit keys for unauthenticated senders, and a two-level rate limit that uses them."""

from ipaddress import ip_address

import pytest

from wgmap.limits.limit import Limit
from wgmap.limits.sources import CUSTOMER_PREFIX, SITE_PREFIX, SUBNET_PREFIX, source_of
from wgmap.limits.token_bucket import Rate


@pytest.mark.parametrize(
    ("first", "second", "is_one_source"),
    [
        ("::ffff:192.0.2.1", "192.0.2.1", True),
        ("::ffff:192.0.2.1", "::ffff:192.0.2.2", False),
        ("2001:db8:0:1::1", "2001:db8:0:ff::2", True),
        ("2001:db8:0:1::1", "2001:db8:0:100::1", False),
        ("fe80::1%eth0", "fe80::2", True),
    ],
)
def test_a_source_is_an_ipv4_address_or_a_customers_ipv6_prefix(
    first: str, second: str, is_one_source: bool
) -> None:
    assert (source_of(ip_address(first)) == source_of(ip_address(second))) == is_one_source


@pytest.mark.parametrize(
    ("prefix_length", "count"), [(SUBNET_PREFIX, 512), (CUSTOMER_PREFIX, 2), (SITE_PREFIX, 1)]
)
def test_a_shorter_prefix_length_aggregates_ipv6_sources_but_not_ipv4_sources(
    prefix_length: int, count: int
) -> None:
    for pattern, expected in (("2001:db8:0:{:x}::1", count), ("::ffff:c000:{:x}", 512)):
        addresses = (ip_address(pattern.format(number)) for number in range(512))
        assert len({source_of(address, prefix_length) for address in addresses}) == expected


def test_a_port_block_has_256_ports_of_one_source() -> None:
    nat = ip_address("192.0.2.1")
    assert source_of(nat, port=1024) == source_of(nat, port=1279)
    assert source_of(nat, port=1024) != source_of(nat, port=1280)
    assert source_of(nat, port=1024) != source_of(nat + 1, port=1024)


def test_one_customers_ipv6_subnets_cannot_exhaust_the_total_rate_limit() -> None:
    limit = Limit(each=Rate(per_s=1.0, burst=4), total=Rate(per_s=1.0, burst=16))
    subnets = [ip_address(f"2001:db8:0:{number:x}::1") for number in range(256)]
    assert sum(limit.allows(source_of(address), 0.0) for address in subnets) == 4

    customers = [ip_address(f"2001:db8:{number:x}::1") for number in range(1, 256)]
    assert sum(limit.allows(source_of(address), 0.0) for address in customers) == 16 - 4
