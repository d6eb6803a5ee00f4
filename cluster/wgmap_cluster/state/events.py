"""Derives the events of each command, and keeps the recent ones as rows.

As rows they are the same on every server, also after a snapshot or a restart. An event belongs to
two *feeds*: the cluster's and its tenant's. Its row stays while either has it, so a busy tenant
displaces no events of another. A tenant's feed depends on that tenant's events and peers alone.
In a large cluster it also drops events by their age (``event_expiry``).
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import NamedTuple

from wgmap.identifiers import PackedPrefix, TenantId
from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import CONTINUED
from wgmap_cluster.state.rows import (
    Audit,
    Event,
    Mapping,
    Presence,
    Registration,
    Row,
    Tombstone,
    table_of,
    tombstone,
)
from wgmap_cluster.state.state import State
from wgmap_cluster.state.transaction import Transaction

MAX_EVENTS = 10_000  # in the cluster's feed, and at most in a tenant's
TENANT_EVENTS = 100  # in a tenant's feed, besides one for each of its peers
MAX_LISTED_PREFIXES = 8  # in one event
TENANT_ADDED = "tenant added"
_FEED_ID_BYTES = 7
_EVENT_OF_AUDIT_ACTION = {
    "enrol": "enrolled",
    "set": "changed",
    "revoke": "revoked",
    "suspend": "suspended",
    "resume": "resumed",
    "lock": "locked",
    "unlock": "unlocked",
    "delete": "deleted",
    "move away": "moved away",
    "bootstrap": "cluster created",
    "confirm upgrade": "upgrade confirmed",
    "invite server": "server invited",
    "add server": "server added",
    "retire server": "server retiring",
    "remove server": "server removed",
    "add tenant": TENANT_ADDED,
    "suspend tenant": "tenant suspended",
    "resume tenant": "tenant resumed",
    "delete tenant": "tenant deleted",
    "erase tenant": "tenant erased",
    "add gateway": "gateway added",
    "set gateway": "gateway changed",
    "delete gateway": "gateway deleted",
    "create token": "token created",
    "revoke token": "token revoked",
    "resume token": "token resumed",
    "set tenant": "tenant changed",
    "renew certificates": "certificates renewed",
    "apply policy": "policy applied",
    "remove policy": "policy removed",
    "restore": "restored",
    "invite": "invited",
    "withdraw invitation": "invitation withdrawn",
}


class _Change(NamedTuple):
    """The fields of an ``Event`` that say what has happened."""

    tenant: TenantId | None
    tenant_name: str
    wall: str | int
    kind: str
    subject: str
    detail: str = ""
    prefixes: tuple[PackedPrefix, ...] = ()
    seen_s: int | None = None


def store(transaction: Transaction, command: commands.Command, rows: Sequence[Row]) -> None:
    """Derive the events of a command, such as a peer's enrolment, and add them to a transaction."""
    state = transaction.state
    for change in _changes(state, command, rows):
        previous = None if change.tenant is None else state.event_index.newest(change.tenant)
        event = _next_event(state, change, previous)
        transaction.put(event)
        for displaced in _displaced(state, event, previous):
            transaction.put(tombstone(displaced))


def _next_event(state: State, change: _Change, previous: Event | None) -> Event:
    """Build the event for a change, with the next numbers in the cluster's and tenant's feeds."""
    number = state.event_index.last_number + 1
    if change.tenant is None:
        return Event(number, *change)
    feed = previous.feed if previous else _new_feed_id(state, number)
    serial = previous.serial + 1 if previous else 1
    first_serial = previous.first_serial if previous else 1
    first_serial = max(first_serial, serial + 1 - _capacity(state, change.tenant))
    return Event(number, *change, feed, serial, first_serial)


def _capacity(state: State, tenant: TenantId) -> int:
    if state.tenant(tenant) is None:
        return 0
    return min(MAX_EVENTS, TENANT_EVENTS + state.peer_counts[tenant])


def _new_feed_id(state: State, number: int) -> int:
    """Return an opaque ID for an event feed; a plain number would leak other tenants' activity."""
    key = state.last_cluster_key()
    secret = key.secret if key else b""
    digest = blake2b(number.to_bytes(8), digest_size=_FEED_ID_BYTES, key=secret, person=b"feed")
    return int.from_bytes(digest.digest())


def _displaced(state: State, event: Event, previous: Event | None) -> Iterator[Event]:
    """Yield the old events to delete, because a new one has pushed them out of all event feeds."""
    index = state.event_index
    leaving_number = event.number - MAX_EVENTS
    if previous is not None:
        for serial in range(previous.first_serial, event.first_serial):
            old = index.by_serial[event.feed, serial]
            if old.number < leaving_number:
                yield old
    leaving = state.events.get(leaving_number)
    if leaving is None:
        return
    if leaving.tenant is None or index.of_tenant(leaving.tenant, leaving.serial) is not leaving:
        yield leaving


def _changes(state: State, command: commands.Command, rows: Sequence[Row]) -> Iterator[_Change]:
    match command:
        case commands.RestoreRows():
            return iter(())  # These rows come from a backup, so their events are long past.
        case commands.EraseTenant():
            return _audited_changes([row for row in rows if _is_of_cluster(row)])
        case commands.Register():
            return _mapping_changes(state, rows, command.wall_s, "withdrawn")
        case commands.Expire():
            return _mapping_changes(state, rows, command.wall_s, "expired")
        case commands.SetPresence():
            return _presence_changes(state, rows, command.wall_s)
        case _:
            return _audited_changes(rows)


def _is_of_cluster(row: Row) -> bool:
    return isinstance(row, Audit) and row.tenant is None


def _audited_changes(rows: Sequence[Row]) -> Iterator[_Change]:
    for row in rows:
        if isinstance(row, Audit) and row.action != CONTINUED:
            kind = _EVENT_OF_AUDIT_ACTION.get(row.action, row.action)
            yield _Change(row.tenant, row.tenant_name, row.wall, kind, row.subject, row.detail)


def _presence_changes(state: State, rows: Sequence[Row], wall: int) -> Iterator[_Change]:
    for row in rows:
        if isinstance(row, Presence):
            peer = state.peers[row.peer]
            label = state.tenant_label(peer.tenant)
            kind = "online" if row.online else "offline"
            seen_s = None if row.online else row.seen_s
            yield _Change(peer.tenant, label, wall, kind, peer.name, seen_s=seen_s)


def _mapping_changes(
    state: State, rows: Sequence[Row], wall: int, removal_kind: str
) -> Iterator[_Change]:
    by_kind: dict[str, list[PackedPrefix]] = {}
    for row in rows:
        match row:
            case Mapping():
                by_kind.setdefault("registered", []).append(row.prefix)
            case Registration() if peer := state.peers.get(row.peer):  # It follows its mappings.
                label = state.tenant_label(peer.tenant)
                for kind, prefixes in by_kind.items():
                    listed = tuple(prefixes[:MAX_LISTED_PREFIXES])
                    unlisted = len(prefixes) - len(listed)
                    detail = f"and {unlisted} more" if unlisted else ""
                    yield _Change(peer.tenant, label, wall, kind, peer.name, detail, listed)
                by_kind = {}
            case Tombstone(table, (_, bytes(prefix))) if table == table_of(Mapping):
                by_kind.setdefault(removal_kind, []).append(PackedPrefix(prefix))
            case _:
                pass
