"""Drops the tenants' old events in a large cluster, where they would fill the servers' memory.

A tenant's feed drops an event once the *next* one is KEPT_S old. So it keeps its newest event, and
every position that was its end within that time stays valid. An older position gets the status 410.
That depends on the tenant's own events alone, so it shows nothing of other tenants' activity. The
row stays for as long as the cluster's feed has it (``events``).

A feed begins at the ``first_serial`` of its newest event, so that row is written again. Release 0.3
reads it there too, and can therefore go on from these tables.
"""

from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from msgspec.structs import replace

from wgmap.identifiers import TenantId
from wgmap_cluster.state import events
from wgmap_cluster.state.commands import MAX_BATCH, Applied, DropEvents
from wgmap_cluster.state.rows import Event, Row, tombstone
from wgmap_cluster.state.state import State

KEPT_S = 86_400
MAX_DROPPED = 1000  # events in one command


class FeedScan:
    """A cyclic scan of the tenants' feeds for old events, in steps of at most MAX_BATCH feeds.

    Attributes:
        is_behind: Whether the last step filled its command, so that the next should follow soon.
    """

    def __init__(self) -> None:
        self.is_behind = False
        self._unchecked: list[TenantId] = []  # the rest of the current pass, from the end

    def step(self, state: State, unix_time: int) -> DropEvents | None:
        """Return the command for the next feeds with old events, or None if this step found none.

        The next pass finds what that command leaves, or all of it if the command is lost.
        """
        self.is_behind = False
        if not state.is_large:
            return None
        self._unchecked = self._unchecked or state.event_index.tenants()
        due: list[TenantId] = []
        left = MAX_DROPPED
        for _ in range(min(MAX_BATCH, len(self._unchecked))):
            tenant = self._unchecked[-1]
            if count := len(list(islice(_old_events(state, tenant, unix_time), left))):
                due.append(tenant)
                left -= count
            if not left:
                self.is_behind = True
                break  # This feed may have more, so the next step begins with it.
            self._unchecked.pop()
        return DropEvents(tuple(due), unix_time) if due else None


def drop_events(state: State, command: DropEvents) -> Applied:
    """Drop up to MAX_DROPPED old events from the listed tenants' feeds, in a large cluster."""
    rows: list[Row] = []
    left = MAX_DROPPED
    last_outside = state.event_index.last_number - events.MAX_EVENTS  # of the cluster's feed
    for tenant in dict.fromkeys(command.tenants) if state.is_large else ():
        newest = state.event_index.newest(tenant)
        dropped = list(islice(_old_events(state, tenant, command.wall_s), left))
        if newest is not None and dropped:
            rows.append(replace(newest, first_serial=dropped[-1].serial + 1))
            rows += (tombstone(event) for event in dropped if event.number <= last_outside)
            left -= len(dropped)
    return Applied(tuple(rows), MAX_DROPPED - left)


def _old_events(state: State, tenant: TenantId, unix_time: int) -> Iterator[Event]:
    """Yield the events that a tenant's feed need not keep any longer, the oldest first."""
    index = state.event_index
    newest = index.newest(tenant)
    if newest is None:
        return
    for serial in range(newest.first_serial, newest.serial):
        if _unix_time(index.by_serial[newest.feed, serial + 1]) + KEPT_S > unix_time:
            return
        yield index.by_serial[newest.feed, serial]


def _unix_time(event: Event) -> float:
    """Return the time of an event, or 0 if it is unknown."""
    if isinstance(event.wall, int):
        return event.wall
    try:
        return datetime.fromisoformat(event.wall).timestamp()
    except ValueError:
        return 0
