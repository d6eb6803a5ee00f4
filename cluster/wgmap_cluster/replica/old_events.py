"""Finds the tenants' old events in a large cluster, where they would fill the servers' memory.

A tenant's feed drops an event once the *next* one is KEPT_S old. So it keeps its newest event, and
every position that was its end within that time stays valid. An older position gets the status 410.
That depends on the tenant's own events alone, so it shows nothing of other tenants' activity.

The leader runs the scan, and ``state.event_expiry`` has the rule that drops the events.
"""

from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import MAX_BATCH, DropEvents
from wgmap_cluster.state.event_expiry import MAX_DROPPED
from wgmap_cluster.state.rows import Event
from wgmap_cluster.state.state import State

KEPT_S = 86_400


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
        starts: list[int] = []
        left = MAX_DROPPED
        for _ in range(min(MAX_BATCH, len(self._unchecked))):
            tenant = self._unchecked[-1]
            if successors := list(islice(_old_successors(state, tenant, unix_time), left)):
                starts.append(successors[-1].number)
                left -= len(successors)
            if not left:
                self.is_behind = True
                break  # This feed may have more, so the next step begins with it.
            self._unchecked.pop()
        return DropEvents(tuple(starts)) if starts else None


def _old_successors(state: State, tenant: TenantId, unix_time: int) -> Iterator[Event]:
    """Yield the events of a tenant's feed from its second on, while they are KEPT_S old."""
    index = state.event_index
    newest = index.newest(tenant)
    if newest is None:
        return
    for serial in range(newest.first_serial + 1, newest.serial + 1):
        event = index.by_serial[newest.feed, serial]
        if _unix_time(event) + KEPT_S > unix_time:
            return
        yield event


def _unix_time(event: Event) -> float:
    """Return the time of an event, or 0 if it is unknown."""
    if isinstance(event.wall, int):
        return event.wall
    try:
        return datetime.fromisoformat(event.wall).timestamp()
    except ValueError:
        return 0
