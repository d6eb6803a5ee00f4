"""The active peers of a simulated host. They stand for the data tunnels that an agent has."""

from wgmap.addresses import IPNetwork
from wgmap.identifiers import PeerId
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.control.checks import Checked
from wgmap_agent.core.control.records import MappingUpdate
from wgmap_agent.core.control.servers import Server
from wgmap_agent.core.control.subscriptions import Subscriptions
from wgmap_agent.core.schedule import Timers
from wgmap_agent.core.types import Mapping


class ActivePeers:
    """Keeps a peer subscribed to for some time after a contact. ``len()`` counts the peers."""

    def __init__(self, timers: Timers, subscriptions: Subscriptions) -> None:
        self._timers = timers
        self._subscriptions = subscriptions
        self._mappings = dict[PeerId, Mapping]()

    def __len__(self) -> int:
        return len(self._mappings)

    def mapping_at(self, prefix: IPNetwork) -> Mapping | None:
        """Return the mapping of the active peer that has a prefix."""
        return next((each for each in self._mappings.values() if prefix in each.prefixes), None)

    def apply(
        self, now: float, update: MappingUpdate, server: Server | None, active_s: float
    ) -> None:
        """Apply a reply or a notification. With ``active_s`` above 0, it belongs to a contact."""
        withdrawn = (withdrawal.peer_id for withdrawal in update.withdrawals)
        for peer_id in (*update.revoked, *update.denied, *withdrawn):
            self._remove(now, peer_id)
        for mapping in update.mappings:
            former = self._mappings.get(mapping.peer_id)
            if active_s:
                self._timers.call_at(now + active_s, self._remove, mapping.peer_id)
            elif former is None:
                continue
            if former is not None and former.key != mapping.key:
                self._subscriptions.unsubscribe(former.key)
            self._mappings[mapping.peer_id] = mapping
            self._subscriptions.subscribe(now, server, mapping, update.stamps.get(mapping.peer_id))

    def on_checked(self, now: float, checked: Checked, min_age_s: float) -> None:
        """Extend the mappings that a check has confirmed, if they have grants or a certain age."""
        for mapping in self._subscriptions.on_checked(now, checked):
            assert mapping.confirmed is not None
            if mapping.grants is not None or now >= mapping.confirmed + min_age_s:
                self._mappings[mapping.peer_id] = self._subscriptions.extend(now, checked, mapping)

    def on_unknown_prefix(self, now: float, prefix: IPNetwork) -> None:
        """Remove the peer that had a prefix for which an authoritative reply has no mapping."""
        if mapping := self.mapping_at(prefix):
            self._remove(now, mapping.peer_id)

    def on_expired(self, now: float, key: PublicKey) -> None:
        """Remove the peer whose mapping no server has confirmed in time."""
        for mapping in list(self._mappings.values()):
            if mapping.key == key:
                self._remove(now, mapping.peer_id)

    def _remove(self, _now: float, peer_id: PeerId) -> None:
        self._timers.cancel(self._remove, peer_id)
        if mapping := self._mappings.pop(peer_id, None):
            self._subscriptions.unsubscribe(mapping.key)
