"""The prefix table and the tests on prefixes agree with slower, obvious implementations."""

from ipaddress import IPv4Network, IPv6Network

from hypothesis import given, settings
from hypothesis import strategies as st

from wgmap.addresses import IPNetwork
from wgmap_agent.core.prefixes import PrefixTable, is_inside, overlaps


def network(is_ipv6: bool, top_bits: int, length: int) -> IPNetwork:
    """Return one of few prefixes, so that they nest; the ends of both families are among them."""
    if is_ipv6:
        return IPv6Network((top_bits << 125, 128 if length > 3 else length), strict=False)
    return IPv4Network((top_bits << 29, 32 if length > 3 else length), strict=False)


PREFIXES = st.builds(network, st.booleans(), st.integers(0, 7), st.integers(0, 4))


@given(PREFIXES, PREFIXES)
def test_prefix_overlap_and_inclusion_agree_with_a_comparison_of_address_ranges(
    prefix: IPNetwork, other: IPNetwork
) -> None:
    first = int(prefix.network_address)
    last = int(prefix.broadcast_address)
    other_first = int(other.network_address)
    other_last = int(other.broadcast_address)
    is_comparable = prefix.version == other.version
    assert is_inside(prefix, other) == (
        is_comparable and other_first <= first <= last <= other_last
    )
    assert overlaps(prefix, [other]) == (
        is_comparable and first <= other_last and other_first <= last
    )


@settings(deadline=None, derandomize=True)
@given(added=st.sets(PREFIXES), removed=st.sets(PREFIXES), asked=PREFIXES)
def test_prefix_table_searches_agree_with_a_linear_scan(
    added: set[IPNetwork], removed: set[IPNetwork], asked: IPNetwork
) -> None:
    table = PrefixTable[IPNetwork]()
    table.update({prefix: prefix for prefix in added})
    for prefix in removed & added:
        del table[prefix]
    left = added - removed
    assert set(table) == left
    inside = {prefix for prefix in left if is_inside(prefix, asked)}
    assert {prefix for prefix, _ in table.inside(asked)} == inside
    around = [prefix for prefix in left if asked.network_address in prefix]
    longest = max(around, key=lambda prefix: prefix.prefixlen, default=None)
    assert table.longest_match(asked.network_address) == longest
