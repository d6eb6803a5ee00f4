"""The index of events by their positions in the cluster's and the tenants' event feeds.

Rows may arrive in any order.
"""

from sys import getsizeof
from typing import Any, NamedTuple

from wgmap.identifiers import TenantId
from wgmap_cluster.state.rows import Event

_SPARSE_BYTES = 256  # for each entry of a ``dict``; one that has just grown takes under half


class FeedHeads(NamedTuple):
    """The newest positions in the cluster's and one tenant's event feed, for a rollback."""

    last_number: int
    tenant: TenantId | None
    newest: Event | None


class EventIndex:
    """Finds the newest event of each feed, and a tenant's events by their serial numbers."""

    def __init__(self, table: dict[int, Event]) -> None:
        """Create the index of an empty table of events."""
        self._table = table
        self.last_number = 0  # The newest event of the cluster is never removed.
        self.by_serial: dict[tuple[int, int], Event] = {}  # by feed and serial number
        self._newest: dict[TenantId | None, Event] = {}

    def replace(self, old: Event | None, new: Event | None) -> None:
        """Update the index for an event row that was added or removed."""
        if old is not None and old.tenant is not None:
            del self.by_serial[old.feed, old.serial]
            if self._newest.get(old.tenant) is old:
                del self._newest[old.tenant]
        if new is None:
            return
        if old is not None:  # Only ``event_expiry`` and ``erasure`` write an event again.
            _shrink(self._table)
            _shrink(self.by_serial)
        self.last_number = max(self.last_number, new.number)
        if new.tenant is not None:
            self.by_serial[new.feed, new.serial] = new
            if new.number >= self._newest.get(new.tenant, new).number:
                self._newest[new.tenant] = new

    def heads(self, tenant: TenantId | None) -> FeedHeads:
        """Return the feeds' newest positions, which ``restore`` needs to roll an event back."""
        return FeedHeads(self.last_number, tenant, self._newest.get(tenant))

    def restore(self, heads: FeedHeads) -> None:
        """Reset the newest positions of the event feeds, after an event was rolled back."""
        self.last_number = heads.last_number
        if heads.newest is None:
            self._newest.pop(heads.tenant, None)
        else:
            self._newest[heads.tenant] = heads.newest

    def tenants(self) -> list[TenantId]:
        """Return the tenants that have events."""
        return [tenant for tenant in self._newest if tenant is not None]

    def newest(self, tenant: TenantId) -> Event | None:
        """Return the last event in a tenant's feed, or None if the feed is empty."""
        event = self._newest.get(tenant)
        return event if event is not None and event.serial >= event.first_serial else None

    def of_tenant(self, tenant: TenantId, serial: int) -> Event | None:
        """Return a tenant's event by its serial number, unless the tenant's feed has dropped it."""
        newest = self.newest(tenant)
        if newest is None or serial < newest.first_serial:
            return None
        return self.by_serial.get((newest.feed, serial))


def _shrink(events: dict[Any, Event]) -> None:
    """Rebuild a dictionary that has lost most of its entries, because it would keep its size."""
    if getsizeof(events) > _SPARSE_BYTES * len(events):
        kept = dict(events)
        events.clear()
        events.update(kept)
