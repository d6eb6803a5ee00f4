"""The cache of known peers: the mappings of peers that were reached recently.

The cache is part of the saved state. It answers lookups while no map server does, and tells a
restarted agent which peers it had. An entry is never authoritative, and expires
``Settings.unconfirmed_s`` after a server last confirmed it.

An entry has grants only while its peer has a tunnel, because only then do we hear of their change.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TypeAlias

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.identifiers import PeerId
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.records import MappingUpdate
from wgmap_agent.core.types import Mapping, Saved

_Identifier: TypeAlias = PublicKey | PeerId | IPNetwork  # Each belongs to at most one entry.


class KnownPeers:
    """The cache of peers' mappings, and the only writer of ``Saved.peers`` (newest entry first).

    Saved entries expire at a wall time, because they outlive the process. All arguments and
    results use the core's clock. A change finds its entries by an index, and only copies the
    references to the others into ``Saved.peers``.
    """

    def __init__(self, context: Context, saved: Saved) -> None:
        self._settings = context.settings
        self._epoch = context.epoch
        self._saved = saved
        self._entries: dict[PublicKey, Mapping] = {}  # oldest first
        self._index: dict[_Identifier, PublicKey] = {}
        for entry in reversed(saved.peers):
            self._insert(entry)

    def all(self, now: float) -> list[Mapping]:
        """Return the cached mappings of peers that have not expired."""
        return [self._restore(peer) for peer in self._saved.peers if self._is_valid(now, peer)]

    def longest_match(self, now: float, address: IPAddress) -> Mapping | None:
        """Return the unexpired cached mapping with the longest prefix that contains an address."""
        best_peer = None
        best_length = -1
        for peer in self._saved.peers:
            for prefix in peer.prefixes:
                if (
                    address in prefix
                    and prefix.prefixlen > best_length
                    and self._is_valid(now, peer)
                ):
                    best_peer = peer
                    best_length = prefix.prefixlen
        return None if best_peer is None else self._restore(best_peer)

    def add(self, mapping: Mapping) -> None:
        """Store the mapping of a peer that was reached, unless the mapping is unconfirmed.

        It replaces all entries with the same peer ID or key, or with one of its prefixes. If the
        cache is full, the oldest entry is evicted.
        """
        if mapping.confirmed is None:
            return
        entry = replace(
            mapping,
            # Without Map-Versions, any record from a server counts as newer.
            prefixes=dict.fromkeys(mapping.prefixes, 0),
            expires=self._epoch + mapping.confirmed + self._settings.unconfirmed_s,
            confirmed=None,
        )
        self._insert(entry)
        while len(self._entries) > self._settings.max_known_peers:
            self._delete(next(iter(self._entries)))
        self._save()

    def set_rights(self, held: Mapping, new: Mapping) -> None:
        """Update a cached peer's grants and exit role, even if it is cached under a former key."""
        for key in self._find([held.key, held.peer_id]):
            self._entries[key] = replace(self._entries[key], grants=new.grants, is_exit=new.is_exit)
            self._save()

    def clear(self) -> None:
        """Empty the cache of known peers."""
        self._entries.clear()
        self._index.clear()
        self._save()

    def remove_if(self, is_refused: Callable[[Mapping], bool]) -> None:
        """Remove the cached peers that match a predicate."""
        self._remove([peer.key for peer in self._saved.peers if is_refused(peer)])

    def remove_key(self, key: PublicKey) -> None:
        """Remove the peer with a data key."""
        self._remove([key])

    def remove_prefix(self, prefix: IPNetwork) -> None:
        """Remove the peer that has exactly this prefix."""
        self._remove([prefix])

    def remove_ended(self, update: MappingUpdate) -> None:
        """Remove the peers that a message revokes, denies or withdraws."""
        withdrawn = {withdrawal.peer_id for withdrawal in update.withdrawals}
        self._remove(update.revoked | update.denied | withdrawn)

    def remove_outdated(self, mapping: Mapping) -> None:
        """Remove a peer's cache entry if that has a prefix which the peer's new mapping lacks."""
        for key in self._find([mapping.key, mapping.peer_id]):
            if not self._entries[key].prefixes.keys() <= mapping.prefixes.keys():
                self._remove([key])

    def _find(self, identifiers: Iterable[_Identifier]) -> set[PublicKey]:
        """Return the data keys of the cached peers that have any of these keys, IDs or prefixes."""
        return {self._index[identifier] for identifier in identifiers if identifier in self._index}

    def _remove(self, identifiers: Iterable[_Identifier]) -> None:
        """Delete the cached peers that have any of these keys, IDs or prefixes; save the rest."""
        keys = self._find(identifiers)
        for key in keys:
            self._delete(key)
        if keys:
            self._save()

    def _insert(self, entry: Mapping) -> None:
        identifiers = _identifiers(entry)
        for key in self._find(identifiers):
            self._delete(key)
        self._entries[entry.key] = entry
        self._index.update(dict.fromkeys(identifiers, entry.key))

    def _delete(self, key: PublicKey) -> None:
        entry = self._entries.pop(key)
        for identifier in _identifiers(entry):
            del self._index[identifier]

    def _save(self) -> None:
        self._saved.peers = tuple(reversed(self._entries.values()))

    def _is_valid(self, now: float, peer: Mapping) -> bool:
        return now < peer.expires - self._epoch

    def _restore(self, peer: Mapping) -> Mapping:
        # A peer that was met before the first policy has no rights under it.
        grants = {} if peer.grants is None and self._saved.has_policy else peer.grants
        return replace(peer, expires=peer.expires - self._epoch, grants=grants)


def _identifiers(entry: Mapping) -> list[_Identifier]:
    """Return the values by which a cached peer is indexed: key, prefixes and peer ID, if known."""
    identifiers: list[_Identifier] = [entry.key, *entry.prefixes]
    if entry.peer_id:
        identifiers.append(entry.peer_id)
    return identifiers
