"""The cache of known peers: the mappings of peers that were reached recently.

The cache is part of the saved state. It answers lookups while no map server does, and tells a
restarted agent which peers it had. An entry is never authoritative, and expires
``Settings.unconfirmed_s`` after a server last confirmed it.

An entry has grants only while its peer has a tunnel, because only then do we hear of their change.
"""

from collections.abc import Callable
from dataclasses import replace

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.records import MappingUpdate
from wgmap_agent.core.types import Mapping, Saved


class KnownPeers:
    """The only writer of ``Saved.peers``, which lists the newest entry first.

    Saved entries expire at a wall time, because they outlive the process. All arguments and
    results use the core's clock. Each method takes time in proportion to the number of entries.
    """

    def __init__(self, context: Context, saved: Saved) -> None:
        self._settings = context.settings
        self._epoch = context.epoch
        self._saved = saved

    def all(self, now: float) -> list[Mapping]:
        """Return the entries that have not expired."""
        return [self._restore(peer) for peer in self._saved.peers if self._is_valid(now, peer)]

    def longest_match(self, now: float, address: IPAddress) -> Mapping | None:
        """Return the unexpired entry with the longest prefix that contains an address."""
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
        identifiers: set[object] = {mapping.key, *mapping.prefixes}
        if mapping.peer_id:
            identifiers.add(mapping.peer_id)
        self._remove(
            lambda peer: not identifiers.isdisjoint((peer.peer_id, peer.key, *peer.prefixes))
        )
        self._saved.peers = (entry, *self._saved.peers)[: self._settings.max_known_peers]

    def set_rights(self, held: Mapping, new: Mapping) -> None:
        """Replace grants and role of a mapping's peer, whose entry may have a former key."""
        self._saved.peers = tuple(
            replace(peer, grants=new.grants, is_exit=new.is_exit)
            if peer.key == held.key or (held.peer_id and peer.peer_id == held.peer_id)
            else peer
            for peer in self._saved.peers
        )

    def clear(self) -> None:
        """Remove all peers."""
        self._saved.peers = ()

    def remove_key(self, key: PublicKey) -> None:
        """Remove the peer with a data key."""
        self._remove(lambda peer: peer.key == key)

    def remove_prefix(self, prefix: IPNetwork) -> None:
        """Remove the peer that has exactly this prefix."""
        self._remove(lambda peer: prefix in peer.prefixes)

    def remove_ended(self, update: MappingUpdate) -> None:
        """Remove the peers that a message revokes, denies or withdraws."""
        withdrawn = {withdrawal.peer_id for withdrawal in update.withdrawals}
        peer_ids = update.revoked | update.denied | withdrawn
        self._remove(lambda peer: peer.peer_id in peer_ids)

    def remove_outdated(self, mapping: Mapping) -> None:
        """Remove the entry of a mapping's peer if it has a prefix that the peer has lost."""
        prefixes = mapping.prefixes.keys()
        self._remove(
            lambda peer: peer.peer_id == mapping.peer_id and not peer.prefixes.keys() <= prefixes
        )

    def _remove(self, matches: Callable[[Mapping], bool]) -> None:
        kept = [peer for peer in self._saved.peers if not matches(peer)]
        if len(kept) < len(self._saved.peers):
            self._saved.peers = tuple(kept)

    def _is_valid(self, now: float, peer: Mapping) -> bool:
        return now < peer.expires - self._epoch

    def _restore(self, peer: Mapping) -> Mapping:
        # A peer that was met before the first policy has no rights under it.
        grants = {} if peer.grants is None and self._saved.has_policy else peer.grants
        return replace(peer, expires=peer.expires - self._epoch, grants=grants)
