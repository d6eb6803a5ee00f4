"""The index of the events by their places in the feeds. Rows may arrive in any order."""

from typing import NamedTuple

from wgmap_cluster.state.rows import Event


class FeedHeads(NamedTuple):
    """The ends of the cluster's feed and of one tenant's. Removing a row never moves them back."""

    last_number: int
    tenant: int | None
    newest: Event | None


class EventIndex:
    """Finds the newest event of each feed, and a tenant's events by their serial numbers."""

    def __init__(self) -> None:
        self.last_number = 0  # The newest event of the cluster is never removed.
        self.by_serial: dict[tuple[int, int], Event] = {}  # by feed and serial number
        self._newest: dict[int | None, Event] = {}  # by tenant

    def replace(self, old: Event | None, new: Event | None) -> None:
        """Record that a row was added or removed."""
        if old is not None and old.tenant is not None:
            del self.by_serial[old.feed, old.serial]
            if self._newest.get(old.tenant) is old:
                del self._newest[old.tenant]
        if new is None:
            return
        self.last_number = max(self.last_number, new.number)
        if new.tenant is not None:
            self.by_serial[new.feed, new.serial] = new
            if new.number >= self._newest.get(new.tenant, new).number:
                self._newest[new.tenant] = new

    def heads(self, tenant: int | None) -> FeedHeads:
        """Return the values that ``restore`` needs after a write of an event was undone."""
        return FeedHeads(self.last_number, tenant, self._newest.get(tenant))

    def restore(self, heads: FeedHeads) -> None:
        """Move the ends of the feeds back."""
        self.last_number = heads.last_number
        if heads.newest is None:
            self._newest.pop(heads.tenant, None)
        else:
            self._newest[heads.tenant] = heads.newest

    def newest(self, tenant: int) -> Event | None:
        """Return the last event in a tenant's feed, or None if the feed is empty."""
        event = self._newest.get(tenant)
        return event if event is not None and event.serial >= event.first_serial else None

    def of_tenant(self, tenant: int, serial: int) -> Event | None:
        """Return an event if its tenant's feed has it. The cluster's feed may have it longer."""
        newest = self.newest(tenant)
        if newest is None or serial < newest.first_serial:
            return None
        return self.by_serial.get((newest.feed, serial))
