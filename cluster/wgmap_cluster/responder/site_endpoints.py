"""The endpoints of sites, which a server keeps for a gateway that has lost them (ADR 26).

A *site* is a device with routes. Its router may have nothing to send, and then does not notice that
its gateway has restarted. The endpoints are soft state: they come from hints, are not replicated,
and expire. A device has at most one entry, so a tenant's quota of peers limits its memory.
"""

import heapq
from collections import OrderedDict
from operator import attrgetter
from typing import NamedTuple

from wgmap.identifiers import PeerNumber
from wgmap.protocol.devices import MAX_SITE_AGE_S, SITES_PER_ANSWER, Hint, SiteEndpoint


class _Entry(NamedTuple):
    key: bytes
    address: bytes
    port: int
    hinted_at: float


class SiteEndpoints:
    """The last hinted endpoint of each site. Groups and devices are given by their peer numbers."""

    def __init__(self) -> None:
        self._entries: dict[PeerNumber, dict[PeerNumber, _Entry]] = {}  # by group and device
        self._groups: OrderedDict[PeerNumber, PeerNumber] = (
            OrderedDict()
        )  # by device; the oldest entry first

    def __len__(self) -> int:
        """Return the number of stored endpoints."""
        return len(self._groups)

    def store(self, group: PeerNumber, device: PeerNumber, hint: Hint, now: float) -> None:
        """Replace a site's endpoint by that of a hint."""
        self._expire(now)
        if device in self._groups:
            self._remove(device)
        self._groups[device] = group
        entry = _Entry(hint.key, hint.address, hint.port, now)
        self._entries.setdefault(group, {})[device] = entry

    def page(self, group: PeerNumber, after: bytes, now: float) -> tuple[SiteEndpoint, ...]:
        """Return a group's first SITES_PER_ANSWER sites whose keys sort after the given bytes."""
        self._expire(now)
        later = (entry for entry in self._entries.get(group, {}).values() if entry.key > after)
        return tuple(
            SiteEndpoint(entry.key, entry.address, entry.port, max(now - entry.hinted_at, 0.0))
            for entry in heapq.nsmallest(SITES_PER_ANSWER, later, key=attrgetter("key"))
        )

    def _expire(self, now: float) -> None:
        while self._groups:
            device, group = next(iter(self._groups.items()))
            if now - self._entries[group][device].hinted_at < MAX_SITE_AGE_S:
                return
            self._remove(device)

    def _remove(self, device: PeerNumber) -> None:
        group = self._groups.pop(device)
        del self._entries[group][device]
        if not self._entries[group]:
            del self._entries[group]
