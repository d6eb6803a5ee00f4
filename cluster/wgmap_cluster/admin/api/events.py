"""The stream of events: changes of the state, of the leader, and of the servers' reachability.

Every server reports all commands that it applies. The buffer is bounded, and a slow client is
dropped, so clients never delay the server. Events are not stored: the audit trail records the
operators' actions, and the tables hold the registrations.
"""

import asyncio
import json
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.errors import UnavailableError
from wgmap_cluster.admin.api.route import JSON_LINES, Pieces, Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.log.interface import LogStatus, OperatorsLog
from wgmap_cluster.state.commands import Origin
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import Audit, Cluster, Mapping, Registration, Row, Tombstone, table_of
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.watch import follow

MAX_RECENT = 1000  # events in the buffer; a client that falls further behind is dropped
MAX_CLIENTS = 16
MAX_PER_CALLER = 8  # streams of one token or user, so that no caller takes all of them
KEEPALIVE_S = 5.0  # without events a blank line is sent, which detects a client that has gone
POLL_S = 0.2  # between two checks of the log's status

_EVENT_OF_AUDIT_ACTION = {
    "enrol": "enrolled",
    "set": "changed",
    "revoke": "revoked",
    "bootstrap": "cluster created",
    "invite server": "server invited",
    "add server": "server added",
    "retire server": "server retiring",
    "remove server": "server removed",
    "set instance": "instance changed",
    "restore": "restored",
    "invite": "invited",
    "withdraw invitation": "invitation withdrawn",
}

Follow: TypeAlias = Annotated[
    bool, Field(description="Keep the connection open and stream new events.")
]


class Event(TypedDict):
    """One line of the stream."""

    index: int  # in the Raft log; 0 if no command caused the event
    time: str  # the wall clock of this server
    event: str
    subject: str
    detail: str


class EventHub:
    """Collects events in one buffer for all clients, and handles /v1/events."""

    def __init__(self, machine: Machine, log: OperatorsLog) -> None:
        """Start with an empty buffer, which ``run`` fills."""
        self._machine = machine
        self._log = log
        self.recent: deque[Event] = deque(maxlen=MAX_RECENT)  # oldest first
        self.followers = Counter[str]()  # open streams, by caller
        self._published = 0  # the number of events so far; each stream counts how many it has sent
        self._wakeup = asyncio.Event()
        self._closed = False
        self._leader: str | None = None
        self._connected: dict[str, bool] = {}  # by server

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/events", self.stream_events, Role.READ, media=JSON_LINES)]

    async def stream_events(self, origin: Origin, follow: Follow = False) -> Pieces:
        """Return the recent events as JSON lines, or stream new events.

        A client that reads too slowly gets the event "dropped", and its stream ends.
        """
        if not follow:
            yield _json_lines(self.recent)
            return
        caller = origin.operator
        if self.followers[caller] >= MAX_PER_CALLER:
            raise UnavailableError(
                f"{caller} has {MAX_PER_CALLER} event streams already; close one"
            )
        if self.followers.total() >= MAX_CLIENTS:
            raise UnavailableError(f"{MAX_CLIENTS} clients follow this server's events already")
        self.followers[caller] += 1
        try:
            sent = self._published
            yield b""  # This sends the headers, so the client knows that it was admitted.
            while self._published > sent or not self._closed:
                unsent = self._published - sent
                sent = self._published
                if unsent > len(self.recent):
                    detail = f"more than {MAX_RECENT} events were not read"
                    yield _json_lines([{"event": "dropped", "detail": detail}])
                    return
                if unsent:
                    yield _json_lines(list(self.recent)[-unsent:])
                elif not await self._wait_for_event():
                    yield b"\n"
        finally:
            self.followers -= Counter([caller])  # Subtraction also deletes entries that reach 0.

    async def _wait_for_event(self) -> bool:
        """Wait for an event or for ``close``; return False after KEEPALIVE_S without either."""
        try:
            async with asyncio.timeout(KEEPALIVE_S):
                return await self._wakeup.wait()
        except TimeoutError:
            return False

    def close(self) -> None:
        """End all streams."""
        self._closed = True
        self._wakeup.set()

    async def run(self) -> None:
        """Collect events until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_changes())
            tasks.create_task(self._poll_log_status())

    async def _follow_changes(self) -> None:
        async for change in follow(self._machine, index=0):
            if change is None:
                self._publish(0, "snapshot installed", "", "the whole state was replaced")
                continue
            if len(change.rows) == 1 and type(change.rows[0]) is Registration:
                continue  # No mapping has changed.
            for event, subject, detail in _derive_events(self._machine.state, change.rows):
                self._publish(change.index, event, subject, detail)

    async def _poll_log_status(self) -> None:
        while True:
            with suppress(UnavailableError):  # The replica is starting.
                self._on_log_status(self._log.status())
            await asyncio.sleep(POLL_S)

    def _on_log_status(self, status: LogStatus) -> None:
        leader = status.leader
        if leader != self._leader:
            detail = f"after {self._leader}" if self._leader else ""
            self._publish(0, "leader elected" if leader else "leader lost", leader or "", detail)
            self._leader = leader
        connected = {name: server.connected for name, server in status.others.items()}
        for name, is_connected in sorted(connected.items()):
            if is_connected != self._connected.get(name, is_connected):
                self._publish(0, "reachable" if is_connected else "unreachable", name, "")
        self._connected = connected

    def _publish(self, index: int, event: str, subject: str, detail: str) -> None:
        time = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.recent.append(
            Event(index=index, time=time, event=event, subject=subject, detail=detail)
        )
        self._published += 1
        self._wakeup.set()
        self._wakeup.clear()


def _json_lines(events: Iterable[object]) -> bytes:
    return b"".join(json.dumps(event).encode() + b"\n" for event in events)


def _derive_events(state: State, rows: Sequence[Row]) -> Iterator[tuple[str, str, str]]:
    """Yield (event, subject, detail) for the rows that one command changed."""
    cluster = next((row for row in rows if isinstance(row, Cluster)), None)
    if cluster is not None and cluster.restored:
        return  # These rows come from a backup, so their events are long past.
    entries = [row for row in rows if isinstance(row, Audit)]
    for entry in entries:
        yield _EVENT_OF_AUDIT_ACTION.get(entry.action, entry.action), entry.subject, entry.detail
    if entries:
        return
    added: list[bytes] = []
    removed: list[bytes] = []
    for row in rows:
        match row:
            case Mapping(prefix=prefix):
                added.append(prefix)
            case Tombstone(table, (_, bytes(prefix))) if table == table_of(Mapping):
                removed.append(prefix)
            case Registration(peer):  # This row follows the mappings of its peer.
                name = state.peers[peer].name
                if added:
                    yield "registered", name, " ".join(map(text, added))
                if removed:
                    # Expire advances the clock in the cluster's row; Register does not.
                    event = "withdrawn" if cluster is None else "expired"
                    yield event, name, " ".join(map(text, removed))
                added = []
                removed = []
            case _:
                pass
