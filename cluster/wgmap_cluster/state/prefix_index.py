"""The indexes of ``State`` that find a prefix's covering and more-specific prefixes.

Neither takes longer because a tenant has many prefixes, or prefixes of many lengths.
"""

from collections.abc import Iterator
from socket import AF_INET, AF_INET6

import pytricia

from wgmap.identifiers import PackedPrefix, TenantId
from wgmap_cluster.state.prefixes import is_host, last_address
from wgmap_cluster.state.rows import Place

AFTER_ALL_LENGTHS = b"\xff"  # Appended to an address, it sorts after all keys of that address.
FAMILY_BY_SIZE = {4: AF_INET, 16: AF_INET6}


class Networks:
    """A table's prefixes that are shorter than /32 or /128, in a trie per tenant and family.

    Nearly all prefixes are hosts, which the table itself finds by an exact match.
    """

    def __init__(self) -> None:
        """Create an empty index of networks."""
        self._tries: dict[tuple[TenantId, int], pytricia.PyTricia] = {}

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
        """Yield the prefix itself, and then the table's networks that cover it, longest first."""
        yield place
        tenant, prefix = place
        address = prefix[1:]
        trie = self._tries.get((tenant, len(address)))
        while trie is not None and prefix[0] and (prefix := trie.get((address, prefix[0] - 1))):
            yield tenant, prefix


def sort_key(prefix: PackedPrefix) -> bytes:
    """Return a prefix's sort key, address then length, so that its subnets directly follow it."""
    return prefix[1:] + prefix[:1]


def prefix_of(key: bytes) -> PackedPrefix:
    """Return the prefix that has this ``sort_key``."""
    return PackedPrefix(key[-1:] + key[:-1])


def upper_bound(prefix: PackedPrefix) -> bytes:
    """Return a sort key above those of all subnets of ``prefix``, and below all later ones."""
    return last_address(prefix) + AFTER_ALL_LENGTHS
