"""Reads a feed of events (``state.events``) by positions, which are the same on every server.

A *position* is an event's number in the feed, and a hash of the event and the cluster. So a
position is invalid in another feed, in a restored cluster, and in a log that was truncated and has
diverged.
"""

from hashlib import blake2b
from typing import NamedTuple

import msgspec

from wgmap.errors import GoneError
from wgmap.identifiers import TenantId
from wgmap_cluster.state import events
from wgmap_cluster.state.rows import Event
from wgmap_cluster.state.state import State

_HASH_BYTES = 6
_MAX_DIGITS = 18


class Feed(NamedTuple):
    """The events of a tenant, or with None those of the whole cluster."""

    state: State
    tenant: TenantId | None

    def position(self, event: Event | None) -> str:
        """Return the cursor from which a client resumes after an event; None is an empty feed."""
        cluster = self.state.cluster
        hashed: list[object] = [cluster.id, cluster.restored_from, self.tenant]
        number = 0
        if event is not None:
            hashed += [event.feed, event.wall, event.kind, event.subject, event.detail]
            number = event.number if self.tenant is None else event.serial
        digest = blake2b(msgspec.msgpack.encode(hashed), digest_size=_HASH_BYTES)
        return f"{number}-{digest.hexdigest()}"

    def end(self) -> str:
        """Return the cursor from which a client resumes after the newest event."""
        return self.position(self._event(self._numbers().stop - 1))

    def last(self, limit: int) -> list[Event]:
        """Return the newest events, the oldest of them first."""
        return self._events(self._numbers()[-limit:])

    def _has(self, position: str) -> bool:
        """Return whether a client's cursor is of this feed, and all events after it are known."""
        event = self._event(_number_in(position))
        if event is None and self._numbers():
            first = self._event(1)
            # A feed that begins with its tenant was never empty.
            if first is None or first.kind == events.TENANT_ADDED:
                return False
        is_deleted = self.tenant is not None and self.state.tenant(self.tenant) is None
        return position == self.position(event) and not is_deleted

    def check(self, position: str) -> None:
        """Raise GoneError unless a client can resume the event stream from this cursor."""
        if not self._has(position):
            raise GoneError(
                "the events after this ID are not known: it is too old, or of another tenant or"
                " cluster; list again, and continue from the list's header Last-Event-ID"
            )

    def after(self, position: str, limit: int | None = None) -> list[Event]:
        """Return the events after a client's cursor. Raises GoneError if it is no longer valid."""
        self.check(position)
        return self._events(range(_number_in(position) + 1, self._numbers().stop)[:limit])

    def _numbers(self) -> range:
        index = self.state.event_index
        if self.tenant is None:
            return range(1, index.last_number + 1)[-events.MAX_EVENTS :]
        newest = index.newest(self.tenant)
        return range(newest.first_serial, newest.serial + 1) if newest else range(0)

    def _events(self, numbers: range) -> list[Event]:
        return list(filter(None, map(self._event, numbers)))

    def _event(self, number: int) -> Event | None:
        if self.tenant is not None:
            return self.state.event_index.of_tenant(self.tenant, number)
        return self.state.events[number] if number in self._numbers() else None


def _number_in(position: str) -> int:
    digits = position.partition("-")[0]
    return int(digits) if digits.isdecimal() and len(digits) <= _MAX_DIGITS else 0
