"""nftables maps from peers' prefixes to peer numbers (``Kind.OWNER``), one per prefix length.

A peer can register its network as any number of subnets, so a prefix cannot be the key of its
conntrack quota.
"""

from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from wgmap.net.netlink import Netlink
from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.nftmaps import AddressMap
from wgmap.net.nftables.nftsets import Message, PrefixSet
from wgmap_agent.core.types import Kind, State, StateChange

MAX_BATCH = 200  # changes in a transaction; it must fit the socket's default send buffer


def declaration(prefix_set: PrefixSet) -> str:
    """Return the definition of a prefix-to-peer map, in nft's syntax."""
    return f"map {prefix_set.name} {{ type ipv{prefix_set.version}_addr : classid; }}\n"


def read(connection: Netlink, table: str, prefix_set: PrefixSet) -> State:
    """Return the entries of a prefix-to-peer map. Raises NetworkError."""
    return {
        (Kind.OWNER, ip_network((address, prefix_set.prefixlen), strict=False)): number
        for address, number, _ in _map(prefix_set).read(connection, table)
    }


def update(connection: Netlink, table: str, changes: Sequence[StateChange]) -> None:
    """Apply changes, and create the table and the maps if necessary. Raises NetworkError."""
    for start in range(0, len(changes), MAX_BATCH):
        messages = [nftrules.new_table()]
        for change in changes[start : start + MAX_BATCH]:
            messages += _messages(change)
        nftsets.commit(connection, {table: messages})


def _messages(change: StateChange) -> Iterator[Message]:
    address_map = _map(PrefixSet.of(Kind.OWNER, change.name))
    key = change.name.network_address.packed
    yield address_map.create()
    if isinstance(change.old, int):
        # Deleting a missing element would abort the transaction.
        yield from address_map.add({key: change.old})
        yield from address_map.delete([key])
    if isinstance(change.new, int):
        yield from address_map.add({key: change.new})


def _map(prefix_set: PrefixSet) -> AddressMap:
    return AddressMap(prefix_set.name, prefix_set.version, addresses=1, has_counters=False)
