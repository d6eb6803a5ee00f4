"""The stream of events: changes of the state, of the leader, and of the servers' reachability.

Every server reports all commands that it applies. Each tenant has a feed of its own, besides that
of the whole cluster, so a busy tenant displaces no other's events. Feeds are bounded, and a slow
client is dropped, so clients never delay the server. Only the audit trail is a lasting record.
"""

import asyncio
import json
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import Annotated, NamedTuple, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.errors import UnavailableError
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import TenantRef
from wgmap_cluster.admin.api.route import JSON_LINES, Pieces, Route
from wgmap_cluster.log.interface import LogStatus, OperatorsLog
from wgmap_cluster.state.audit import CONTINUED
from wgmap_cluster.state.commands import Origin
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import (
    Audit,
    Cluster,
    Mapping,
    Registration,
    Role,
    Row,
    Tenant,
    Tombstone,
    table_of,
)
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.proposer import ClusterTime
from wgmap_cluster.stream.watch import follow

MAX_RECENT = 1000  # events in the cluster's feed; a client that falls further behind is dropped
MAX_RECENT_OF_TENANT = 200
MAX_PER_CALLER = 8  # streams of one token or user. No limit is shared, so none can be used up.
KEEPALIVE_S = 5.0  # without events a blank line is sent, which detects a client that has gone
POLL_S = 0.2  # between two checks of the log's status

_EVENT_OF_AUDIT_ACTION = {
    "enrol": "enrolled",
    "set": "changed",
    "revoke": "revoked",
    "suspend": "suspended",
    "resume": "resumed",
    "delete": "deleted",
    "move away": "moved away",
    "bootstrap": "cluster created",
    "invite server": "server invited",
    "add server": "server added",
    "retire server": "server retiring",
    "remove server": "server removed",
    "add tenant": "tenant added",
    "suspend tenant": "tenant suspended",
    "resume tenant": "tenant resumed",
    "delete tenant": "tenant deleted",
    "create token": "token created",
    "revoke token": "token revoked",
    "set tenant": "tenant changed",
    "apply policy": "policy applied",
    "remove policy": "policy removed",
    "restore": "restored",
    "invite": "invited",
    "withdraw invitation": "invitation withdrawn",
}

Follow: TypeAlias = Annotated[
    bool, Field(description="Keep the connection open and stream new events.")
]


class Event(TypedDict):
    """One line of the stream."""

    index: int  # in the log; 0 if no command caused the event, and in the feed of a tenant
    time: str  # the cluster's, when this server saw the event
    event: str
    subject: str
    detail: str
    tenant: str | None  # null if the whole cluster is concerned


class SavedFeeds(NamedTuple):
    """The events that one admin process hands to the next."""

    last_audit: int  # A tenant that was made after this audit row has none of these events.
    feeds: list[tuple[int | None, list[Event]]]  # by tenant; None is the cluster


class _Change(NamedTuple):
    event: str
    subject: str
    detail: str = ""
    tenant: int | None = None
    tenant_name: str = ""


class Feed:
    """The recent events of the cluster or of one tenant, which streams read at their own pace."""

    def __init__(self, size: int = MAX_RECENT_OF_TENANT) -> None:
        self.recent: deque[Event] = deque(maxlen=size)  # oldest first
        self.published = 0  # the number of events so far; each stream counts how many it has sent
        self._wakeup = asyncio.Event()

    def add(self, event: Event) -> None:
        """Add an event, and wake the streams."""
        self.recent.append(event)
        self.published += 1
        self.wake()

    def wake(self) -> None:
        """End every ``wait``."""
        self._wakeup.set()
        self._wakeup.clear()

    async def wait(self) -> bool:
        """Wait for ``wake``; return False after KEEPALIVE_S without it."""
        try:
            async with asyncio.timeout(KEEPALIVE_S):
                return await self._wakeup.wait()
        except TimeoutError:
            return False


class EventHub:
    """Collects events in their feeds, and handles /v1/events."""

    def __init__(self, machine: Machine, log: OperatorsLog) -> None:
        """Start with empty feeds, which ``run`` fills."""
        self._machine = machine
        self._log = log
        self._time = ClusterTime(log)
        self._feeds: dict[int | None, Feed] = defaultdict(Feed, {None: Feed(MAX_RECENT)})
        self.recent = self._feeds[None].recent
        self.followers = Counter[str]()  # open streams, by caller
        self._last_audit = 0  # when the feeds were last brought up to date
        self._closed = False
        self._leader: str | None = None
        self._connected: dict[str, bool] = {}  # by server

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/events", self.stream_events, Role.READ, media=JSON_LINES)]

    async def stream_events(
        self,
        origin: Origin,
        follow: Follow = False,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> Pieces:
        """Return the recent events as JSON lines, or stream new events.

        A client that reads too slowly gets the event "dropped", and its stream ends.
        """
        feed = self._feeds[caller.select_tenant(self._machine.state, tenant)]
        if not follow:
            yield _json_lines(feed.recent)
            return
        name = origin.operator
        if self.followers[name] >= MAX_PER_CALLER:
            raise UnavailableError(f"{name} has {MAX_PER_CALLER} event streams already; close one")
        self.followers[name] += 1
        try:
            sent = feed.published
            yield b""  # This sends the headers, so the client knows that it was admitted.
            while feed.published > sent or not self._closed:
                unsent = feed.published - sent
                sent = feed.published
                if unsent > len(feed.recent):
                    detail = f"more than {len(feed.recent)} events were not read"
                    yield _json_lines([{"event": "dropped", "detail": detail}])
                    return
                if unsent:
                    yield _json_lines(list(feed.recent)[-unsent:])
                elif not await feed.wait():
                    yield b"\n"
        finally:
            self.followers -= Counter([name])  # Subtraction also deletes entries that reach 0.

    def close(self) -> None:
        """End all streams."""
        self._closed = True
        for feed in self._feeds.values():
            feed.wake()

    def save(self) -> SavedFeeds:
        """Return the events of all feeds, for ``resume``."""
        feeds = [(tenant, list(feed.recent)) for tenant, feed in self._feeds.items()]
        return SavedFeeds(self._last_audit, feeds)

    def resume(self, saved: SavedFeeds) -> None:
        """Continue the feeds of the previous process."""
        self._last_audit = saved.last_audit
        for tenant, events in saved.feeds:
            self._feeds[tenant].recent.extend(events)
        self._forget_tenants(self._vanished_tenants())

    async def run(self) -> None:
        """Collect events until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_changes())
            tasks.create_task(self._poll_log_status())

    async def _follow_changes(self) -> None:
        async for change in follow(self._machine, index=0):
            if change is None:
                self._publish(0, _Change("snapshot installed", "", "the whole state was replaced"))
                self._forget_tenants(self._vanished_tenants())
            elif len(change.rows) > 1 or type(change.rows[0]) is not Registration:
                # A registration alone has changed no mapping.
                for derived in _derive_events(self._machine.state, change.rows):
                    self._publish(change.index, derived)
                self._forget_tenants(row.key for row in change.rows if _deletes_tenant(row))
            self._last_audit = self._machine.state.cluster.last_audit

    def _vanished_tenants(self) -> Iterator[int]:
        """Yield the tenants that were deleted, and perhaps made again, in changes not seen."""
        for tenant in self._feeds:
            if tenant is not None:
                row = self._machine.state.tenant(tenant)
                if row is None or row.first_audit > self._last_audit:
                    yield tenant

    def _forget_tenants(self, tenants: Iterable[int | None]) -> None:
        """Empty their feeds, because another tenant may get one of these numbers."""
        for tenant in tenants:
            self._feeds[tenant].recent.clear()

    async def _poll_log_status(self) -> None:
        while True:
            with suppress(UnavailableError):  # The replica is starting.
                self._on_log_status(self._log.status())
            await asyncio.sleep(POLL_S)

    def _on_log_status(self, status: LogStatus) -> None:
        leader = status.leader
        if leader != self._leader:
            detail = f"after {self._leader}" if self._leader else ""
            event = "leader elected" if leader else "leader lost"
            self._publish(0, _Change(event, leader or "", detail))
            self._leader = leader
        connected = {name: server.connected for name, server in status.others.items()}
        for name, is_connected in sorted(connected.items()):
            if is_connected != self._connected.get(name, is_connected):
                self._publish(0, _Change("reachable" if is_connected else "unreachable", name))
        self._connected = connected

    def _publish(self, index: int, change: _Change) -> None:
        event = Event(
            index=index,
            time=self._time.isoformat(timespec="milliseconds"),
            event=change.event,
            subject=change.subject,
            detail=change.detail,
            tenant=change.tenant_name or None,
        )
        self._feeds[None].add(event)
        if change.tenant is not None:  # The index would show how busy the other tenants are.
            self._feeds[change.tenant].add({**event, "index": 0})


def _deletes_tenant(row: Row) -> bool:
    return isinstance(row, Tombstone) and row.table == table_of(Tenant)


def _json_lines(events: Iterable[object]) -> bytes:
    return b"".join(json.dumps(event).encode() + b"\n" for event in events)


def _derive_events(state: State, rows: Sequence[Row]) -> Iterator[_Change]:
    """Yield the events for the rows that one command changed."""
    cluster = next((row for row in rows if isinstance(row, Cluster)), None)
    if cluster is not None and cluster.restored:
        return  # These rows come from a backup, so their events are long past.
    entries = [row for row in rows if isinstance(row, Audit) and row.action != CONTINUED]
    # An import is one event for each tenant, or it would displace all others.
    for (action, tenant), group in groupby(entries, attrgetter("action", "tenant")):
        first, *others = group
        detail = f"and {len(others)} more" if others else first.detail
        event = _EVENT_OF_AUDIT_ACTION.get(action, action)
        yield _Change(event, first.subject, detail, tenant, first.tenant_name)
    if not entries:
        yield from _mapping_events(state, rows, is_expiry=cluster is not None)


def _mapping_events(state: State, rows: Sequence[Row], *, is_expiry: bool) -> Iterator[_Change]:
    """Expire advances the clock in the cluster's row, by which it differs from a withdrawal."""
    tenant = 0
    added: list[bytes] = []
    removed: list[bytes] = []
    for row in rows:
        match row:
            case Mapping(tenant, prefix):
                added.append(prefix)
            case Tombstone(table, (int(tenant), bytes(prefix))) if table == table_of(Mapping):
                removed.append(prefix)
            case Registration(number):  # This row follows the mappings of its peer.
                peer = state.peers.get(number)  # It may have been deleted or moved since.
                events = ("registered", added), ("expired" if is_expiry else "withdrawn", removed)
                for event, prefixes in events:
                    if prefixes and peer is not None and peer.tenant == tenant:
                        detail = " ".join(map(text, prefixes))
                        yield _Change(event, peer.name, detail, tenant, state.tenant_label(tenant))
                added = []
                removed = []
            case _:
                pass
