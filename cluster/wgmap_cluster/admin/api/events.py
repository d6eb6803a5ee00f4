"""The stream of events, which a client can continue on any server.

A stream is a position in a ``Feed``, so clients never delay the server. The cluster's stream also
has this server's *observations* of the leader and of the other servers. Observations matter most
while the log accepts no writes, so they are local, and have no ID.
"""

import asyncio
import heapq
import json
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import filterfalse, islice
from operator import itemgetter
from typing import Annotated, NamedTuple, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.errors import GoneError, UnavailableError
from wgmap.identifiers import TenantId
from wgmap_cluster.admin.api.barrier import ReadBarrier
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import TenantRef
from wgmap_cluster.admin.api.route import JSON_LINES, Chunks, Route
from wgmap_cluster.admin.feed import Feed
from wgmap_cluster.log.interface import LogStatus, OperatorsLog
from wgmap_cluster.state.changes import format_time
from wgmap_cluster.state.commands import Origin
from wgmap_cluster.state.events import MAX_EVENTS
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import Event, Role
from wgmap_cluster.stream.notes import ClusterTime
from wgmap_cluster.stream.watch import follow

MAX_OBSERVATIONS = 200
EVENTS_PER_CHUNK = 100  # Other requests are served between the chunks.
MAX_PER_CALLER = 8  # streams per token or user. No global limit exists that one could exhaust.
KEEPALIVE_S = 5.0  # without events a blank line is sent, which detects a client that has gone
POLL_S = 0.2  # between two checks of the log's status

Follow: TypeAlias = Annotated[
    bool, Field(description="Keep the connection open and stream new events.")
]
HideManaged: TypeAlias = Annotated[
    bool, Field(description="Leave out the events about the current peers of shared gateways.")
]
Newest: TypeAlias = Annotated[
    int,
    Field(
        ge=1,
        le=MAX_EVENTS,
        description="Without `follow` and Last-Event-ID: only so many of the newest events.",
    ),
]
Subject: TypeAlias = Annotated[
    str,
    Field(max_length=63, description="Without `follow` and Last-Event-ID: only events about this."),
]
# The subject of these events is a peer. A tenant or a token may have the same name as a peer.
_PEER_EVENTS = {
    "enrolled",
    "changed",
    "suspended",
    "resumed",
    "online",
    "offline",
    "registered",
    "withdrawn",
    "expired",
}


class EventView(TypedDict):
    """One event as the API sends it: a JSON line of /v1/events."""

    id: str | None  # the position after it; null for an observation, and for "dropped"
    time: str
    event: str
    subject: str
    detail: str
    tenant: str | None  # null if the whole cluster is concerned


class Observation(NamedTuple):
    """A local event: a change of the leader or of a server's reachability, as seen from here."""

    after: int  # the number of the cluster's last event at that time
    view: EventView


class EventHub:
    """Handles /v1/events, and wakes the open streams when their feed has new events."""

    def __init__(
        self,
        machine: Machine,
        log: OperatorsLog,
        barrier: ReadBarrier,
        is_current: Callable[[], Awaitable[bool]],
    ) -> None:
        """Create the handler of /v1/events, with no open streams.

        ``is_current`` returns whether a quorum confirms this server's copy of the state.
        """
        self._machine = machine
        self._log = log
        self._barrier = barrier
        self._is_current = is_current
        self._time = ClusterTime(log)
        self.observations = deque[Observation](maxlen=MAX_OBSERVATIONS)  # oldest first
        self._observed = 0  # the number of observations by this process
        self.open_streams = Counter[object]()  # open streams, by caller
        self._wakeups = defaultdict[TenantId | None, asyncio.Event](asyncio.Event)
        self._closed = False
        self._leader: str | None = None
        self._has_polled = False
        self._connected: dict[str, bool] = {}  # by server

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        lines = list[EventView]  # OpenAPI describes JSON lines as the array of their values.
        return [Route("GET", "/v1/events", self.stream_events, Role.READ, lines, media=JSON_LINES)]

    def with_positions(self, routes: Iterable[Route]) -> list[Route]:
        """Return the routes, with a Last-Event-ID header added to the responses of GET routes."""
        return [
            replace(route, position=self._end) if route.method == "GET" else route
            for route in routes
        ]

    def _end(self, caller: Caller, tenant: str | None) -> str:
        return self._feed(caller.select_tenant(self._machine.state, tenant)).end()

    def _feed(self, tenant: TenantId | None) -> Feed:
        return Feed(self._machine.state, tenant)

    def recent(
        self,
        tenant: TenantId | None = None,
        newest: int = MAX_EVENTS,
        subject: str = "",
        *,
        hide_managed: bool = False,
    ) -> Iterator[EventView]:
        """Return the last events of a tenant, or those of the whole cluster.

        The cluster's include the changes of leader and reachability that this server has observed.
        """
        feed = self._feed(tenant)
        wanted = [event for event in feed.last(newest) if subject in ("", event.subject)]
        events = _visible(feed, wanted, hide_managed=hide_managed)
        numbered = ((event.number, _view(feed, event)) for event in events)
        observations = list(self.observations) if tenant is None and not subject else []
        return (view for _, view in heapq.merge(numbered, observations, key=itemgetter(0)))

    async def stream_events(  # noqa: PLR0913  # one for each parameter of the request
        self,
        origin: Origin,
        follow: Follow = False,
        tenant: TenantRef | None = None,
        last_event_id: str | None = None,
        caller: Caller = ROOT,
        *,
        hide_managed: HideManaged = False,
        newest: Newest = MAX_EVENTS,
        subject: Subject = "",
    ) -> Chunks:
        """Return the stored events as JSON lines, or stream new events.

        With ``Last-Event-ID`` the events begin after that event; the status 410 says to list again.
        A stream without that header begins with "started", which has an ID. A client that reads too
        slowly gets "dropped", and must list again too. Each line is one item of the schema's array,
        or is blank.
        """
        if last_event_id is not None:
            await self._barrier.require(caller)  # The client may have been at a faster server.
        elif tenant is not None:
            await self._barrier.attempt()  # Another server may just have made the tenant.
        selected = caller.select_tenant(self._machine.state, tenant)
        if follow:
            chunks = self._follow(origin, selected, last_event_id, hide_managed=hide_managed)
        elif last_event_id is not None:
            chunks = self._replay(selected, last_event_id, hide_managed=hide_managed)
        else:
            chunks = _in_chunks(self.recent(selected, newest, subject, hide_managed=hide_managed))
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk

    async def _replay(
        self, tenant: TenantId | None, position: str, *, hide_managed: bool
    ) -> Chunks:
        feed = self._feed(tenant)
        events = feed.after(position)
        for start in range(0, len(events), EVENTS_PER_CHUNK):
            chunk = events[start : start + EVENTS_PER_CHUNK]
            visible = _visible(feed, chunk, hide_managed=hide_managed)
            yield _json_lines(_view(feed, event) for event in visible)

    async def _follow(
        self, origin: Origin, tenant: TenantId | None, given: str | None, *, hide_managed: bool
    ) -> Chunks:
        name = origin.operator
        stream_owner = origin.person or name  # People of two tenants may have one name.
        if self.open_streams[stream_owner] >= MAX_PER_CALLER:
            raise UnavailableError(f"{name} has {MAX_PER_CALLER} event streams already; close one")
        position = given or self._feed(tenant).end()
        self._feed(tenant).check(position)
        observed = self._observed
        self.open_streams[stream_owner] += 1
        try:
            # Even an empty chunk sends the headers, so the client knows that it was admitted.
            yield b"" if given else _json_lines([self._local_event("started") | {"id": position}])
            while True:
                feed = self._feed(tenant)
                if events := feed.after(position, EVENTS_PER_CHUNK):
                    position = feed.position(events[-1])
                    events = _visible(feed, events, hide_managed=hide_managed)
                    yield _json_lines(_view(feed, event) for event in events)
                elif tenant is None and observed < self._observed:
                    unsent = list(self.observations)[observed - self._observed :]
                    observed = self._observed
                    yield _json_lines(view for _, view in unsent)
                elif self._closed:
                    return
                elif not await self._wait(tenant):
                    if origin.address and await self._is_cut_off():
                        return  # A client over TCP gets its events from another server.
                    yield b"\n"
        except GoneError as error:
            yield _json_lines([self._local_event("dropped", detail=str(error))])
        finally:
            self.open_streams -= Counter([stream_owner])  # This also deletes entries that reach 0.

    async def _is_cut_off(self) -> bool:
        with suppress(UnavailableError):
            return not await self._is_current()
        return True

    async def _wait(self, tenant: TenantId | None) -> bool:
        """Wait for new events in a feed; return False after KEEPALIVE_S without any."""
        try:
            async with asyncio.timeout(KEEPALIVE_S):
                return await self._wakeups[tenant].wait()
        except TimeoutError:
            return False

    def _wake(self, tenants: Iterable[TenantId | None]) -> None:
        for tenant in self._wakeups.keys() & tenants:
            self._wakeups.pop(tenant).set()

    def close(self) -> None:
        """End all open event streams to API clients."""
        self._closed = True
        self._wake(self._wakeups)

    async def run(self) -> None:
        """Wake the streams at new events, and note leader and server changes, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_changes())
            tasks.create_task(self._poll_log_status())

    async def _follow_changes(self) -> None:
        async for change in follow(self._machine, Event):
            if change is None:
                self._wake(self._wakeups)
            else:
                self._wake({None, *(row.tenant for row in change.rows if isinstance(row, Event))})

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
            if self._has_polled:  # The leader at the start may have been elected long ago.
                self._observe(event, leader or "", detail)
            self._leader = leader
        self._has_polled = True
        connected = {name: server.connected for name, server in status.others.items()}
        for name, is_connected in sorted(connected.items()):
            if is_connected != self._connected.get(name, is_connected):
                self._observe("reachable" if is_connected else "unreachable", name)
        self._connected = connected

    def _observe(self, event: str, subject: str, detail: str = "") -> None:
        after = self._machine.state.event_index.last_number
        self.observations.append(Observation(after, self._local_event(event, subject, detail)))
        self._observed += 1
        self._wake([None])

    def _local_event(self, event: str, subject: str = "", detail: str = "") -> EventView:
        time = self._time.isoformat()
        return EventView(
            id=None, time=time, event=event, subject=subject, detail=detail, tenant=None
        )


def _visible(feed: Feed, events: list[Event], *, hide_managed: bool) -> list[Event]:
    """Return the events; ``hide_managed`` omits those about the peers of a shared gateway."""

    def is_about_managed_peer(event: Event) -> bool:
        if event.tenant is None or event.kind not in _PEER_EVENTS:
            return False
        return any(peer.name == event.subject for peer in feed.state.managed_peers(event.tenant))

    return list(filterfalse(is_about_managed_peer, events)) if hide_managed else events


def _view(feed: Feed, event: Event) -> EventView:
    return EventView(
        id=feed.position(event),
        time=event.wall if isinstance(event.wall, str) else format_time(event.wall),
        event=event.kind,
        subject=event.subject,
        detail=_detail(event),
        tenant=event.tenant_name or None,
    )


def _detail(event: Event) -> str:
    if event.seen_s is not None:
        return f"last seen {format_time(event.seen_s)}"
    return " ".join(filter(None, (*map(text, event.prefixes), event.detail)))


async def _in_chunks(events: Iterator[EventView]) -> Chunks:
    while chunk := _json_lines(islice(events, EVENTS_PER_CHUNK)):
        yield chunk


def _json_lines(events: Iterable[object]) -> bytes:
    return b"".join(json.dumps(event).encode() + b"\n" for event in events)
