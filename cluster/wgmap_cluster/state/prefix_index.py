"""The indexes of ``State`` that find the prefixes around a prefix, and those inside it.

Neither takes longer because a tenant has many prefixes, or prefixes of many lengths.
"""

from collections.abc import Iterator
from socket import AF_INET, AF_INET6

import pytricia

from wgmap_cluster.state.prefixes import is_host, last_address
from wgmap_cluster.state.rows import Place

AFTER_ALL_LENGTHS = b"\xff"  # Appended to an address, it sorts after all keys of that address.
FAMILY_BY_SIZE = {4: AF_INET, 16: AF_INET6}


class Networks:
    """The prefixes of a table that are wider than a host, in a trie for each tenant and family.

    Nearly all prefixes are hosts, which the table itself finds by an exact match.
    """

    def __init__(self) -> None:
        """Start without any prefix."""
        self._tries: dict[tuple[int, int], pytricia.PyTricia] = {}

    def update(self, place: Place, delta: int) -> None:
        """Record that a prefix was added (``delta`` is 1) or removed (-1)."""
        tenant, prefix = place
        if is_host(prefix):
            return
        address = prefix[1:]
        trie = self._tries.get((tenant, len(address)))
        if trie is None:
            trie = pytricia.PyTricia(8 * len(address), FAMILY_BY_SIZE[len(address)], True)
            self._tries[tenant, len(address)] = trie
        if delta > 0:
            trie.insert(address, prefix[0], prefix)
        elif trie.has_key((address, prefix[0])):
            trie.delete((address, prefix[0]))

    def covering(self, place: Place) -> Iterator[Place]:
        """Yield the prefix itself, and then the table's networks around it, the longest first."""
        yield place
        tenant, prefix = place
        address = prefix[1:]
        trie = self._tries.get((tenant, len(address)))
        while trie is not None and prefix[0] and (prefix := trie.get((address, prefix[0] - 1))):
            yield tenant, prefix


def sort_key(prefix: bytes) -> bytes:
    """Return the address and then the length: a network directly precedes the prefixes in it."""
    return prefix[1:] + prefix[:1]


def prefix_of(key: bytes) -> bytes:
    """Return the prefix that has this ``sort_key``."""
    return key[-1:] + key[:-1]


def upper_bound(prefix: bytes) -> bytes:
    """Return a value between the sort keys of the prefixes inside ``prefix``, and later ones."""
    return last_address(prefix) + AFTER_ALL_LENGTHS
