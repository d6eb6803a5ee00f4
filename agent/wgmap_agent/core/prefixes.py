"""A table of prefixes whose searches cost the same however many prefixes other peers have."""

from bisect import bisect_left, insort
from collections.abc import Iterator, MutableMapping
from typing import TypeVar

from wgmap.addresses import IPAddress, IPNetwork

Value = TypeVar("Value")
_ADDRESS_BITS = 128
_LENGTH_BITS = 8


def _key(version: int, address: int, length: int) -> int:
    """Return a number by which prefixes sort: by family, then first address, then length."""
    return ((version << _ADDRESS_BITS) + address << _LENGTH_BITS) + length


def _key_of(prefix: IPNetwork) -> int:
    return _key(prefix.version, int(prefix.network_address), prefix.prefixlen)


class PrefixTable(MutableMapping[IPNetwork, Value]):
    """A dictionary from prefixes of both families, with longest match and search by range."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[IPNetwork, Value]] = {}
        self._sorted: list[int] = []  # the keys of ``_entries``
        self._lengths: dict[int, list[int]] = {4: [], 6: []}  # that prefixes ever had, ascending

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
        """Return the value of the longest prefix that holds an address; None if none does."""
        version = address.version
        number = int(address)
        for length in reversed(self._lengths[version]):
            host_bits = address.max_prefixlen - length
            first_address = number >> host_bits << host_bits
            if entry := self._entries.get(_key(version, first_address, length)):
                return entry[1]
        return None

    def inside(self, wide: IPNetwork) -> list[tuple[IPNetwork, Value]]:
        """Return the prefixes that lie in ``wide``, itself included, with their values."""
        next_address = int(wide.network_address) + (1 << wide.max_prefixlen - wide.prefixlen)
        start = bisect_left(self._sorted, _key_of(wide))
        end = bisect_left(self._sorted, _key(wide.version, next_address, 0))
        return [self._entries[key] for key in self._sorted[start:end]]
