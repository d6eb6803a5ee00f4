"""Tests on IP prefixes, and a table with longest prefix match.

All functions accept both address families, in any mix. A first packet passes many of these tests,
so they are plain loops, which take half the time of ``any`` with a generator.
"""
# ruff: noqa: SIM110

from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Iterator, MutableMapping
from typing import TypeVar

from wgmap.addresses import IPAddress, IPNetwork

Value = TypeVar("Value")
_ADDRESS_BITS = 128
_LENGTH_BITS = 8


def is_within(address: IPAddress, prefixes: Iterable[IPNetwork]) -> bool:
    """Return whether one of the prefixes contains an address."""
    for prefix in prefixes:
        if address in prefix:
            return True
    return False


def is_inside(prefix: IPNetwork, wide: IPNetwork) -> bool:
    """Return whether a prefix is a subnet of ``wide``, or equal to it."""
    return prefix.network_address in wide and prefix.prefixlen >= wide.prefixlen


def is_covered(prefix: IPNetwork, others: Iterable[IPNetwork]) -> bool:
    """Return whether a prefix is inside one of the others."""
    for wide in others:
        if is_inside(prefix, wide):
            return True
    return False


def overlaps(prefix: IPNetwork, others: Iterable[IPNetwork]) -> bool:
    """Return whether a prefix has addresses in common with one of the others."""
    # The standard library's method would cache 450 bytes in each prefix.
    first_address = prefix.network_address
    for other in others:
        if first_address in other or other.network_address in prefix:
            return True
    return False


def common_parts(prefixes: Iterable[IPNetwork], others: Collection[IPNetwork]) -> list[IPNetwork]:
    """Return the prefixes of the addresses that lie both in ``prefixes`` and in ``others``."""
    parts = []
    for prefix in prefixes:
        if is_covered(prefix, others):
            parts.append(prefix)
        else:
            parts += (other for other in others if is_inside(other, prefix))
    return list(dict.fromkeys(parts))


def first_addresses(prefixes: Iterable[IPNetwork]) -> dict[int, IPAddress]:
    """Return the first single address of each IP version: the source of a host's own packets."""
    addresses: dict[int, IPAddress] = {}
    for prefix in prefixes:
        if prefix.num_addresses == 1:
            addresses.setdefault(prefix.version, prefix.network_address)
    return addresses


def _key(version: int, address: int, length: int) -> int:
    """Return a number by which prefixes sort: by family, then first address, then length."""
    position = (version << _ADDRESS_BITS) + address
    return (position << _LENGTH_BITS) + length


def _key_of(prefix: IPNetwork) -> int:
    return _key(prefix.version, int(prefix.network_address), prefix.prefixlen)


class PrefixTable(MutableMapping[IPNetwork, Value]):
    """A dictionary from prefixes of both families, with longest match and search by range.

    A search costs the same however many other prefixes there are, so a peer with many prefixes
    does not slow down the packets for other peers.
    """

    def __init__(self) -> None:
        self._entries: dict[int, tuple[IPNetwork, Value]] = {}
        self._sorted: list[int] = []  # the keys of ``_entries``
        # By IP version: all prefix lengths that were ever in the table, ascending.
        self._lengths: dict[int, list[int]] = {4: [], 6: []}

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[IPNetwork]:
        return (prefix for prefix, _ in self._entries.values())

    def __getitem__(self, prefix: IPNetwork) -> Value:
        return self._entries[_key_of(prefix)][1]

    def __setitem__(self, prefix: IPNetwork, value: Value) -> None:
        key = _key_of(prefix)
        if key not in self._entries:
            insort(self._sorted, key)
        if prefix.prefixlen not in self._lengths[prefix.version]:
            insort(self._lengths[prefix.version], prefix.prefixlen)
        self._entries[key] = prefix, value

    def __delitem__(self, prefix: IPNetwork) -> None:
        key = _key_of(prefix)
        del self._entries[key]
        del self._sorted[bisect_left(self._sorted, key)]

    def longest_match(self, address: IPAddress) -> Value | None:
        """Return the value of the longest prefix that contains an address, or None."""
        version = address.version
        number = int(address)
        for length in reversed(self._lengths[version]):
            host_bits = address.max_prefixlen - length
            first_address = (number >> host_bits) << host_bits
            if entry := self._entries.get(_key(version, first_address, length)):
                return entry[1]
        return None

    def around(self, prefix: IPNetwork) -> list[Value]:
        """Return the values of the shorter prefixes that contain ``prefix``."""
        lengths = self._lengths[prefix.version]
        shorter = (prefix.supernet(new_prefix=n) for n in lengths if n < prefix.prefixlen)
        return [self[wide] for wide in shorter if wide in self]

    def inside(self, wide: IPNetwork) -> list[tuple[IPNetwork, Value]]:
        """Return the prefixes that lie in ``wide``, itself included, with their values."""
        host_bits = wide.max_prefixlen - wide.prefixlen
        next_address = int(wide.network_address) + (1 << host_bits)
        start = bisect_left(self._sorted, _key_of(wide))
        end = bisect_left(self._sorted, _key(wide.version, next_address, 0))
        return [self._entries[key] for key in self._sorted[start:end]]
