"""What happens in the cluster, as events for clients: bounded, and never in the way.

Every server reports all that it applies. Events are no record: what operators did is in the
audit trail, what is registered is in the tables.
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
from wgmap_cluster.admin.requests import Pieces
from wgmap_cluster.log.interface import LogStatus, OperatorsLog
from wgmap_cluster.state.commands import Origin
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import Audit, Cluster, Mapping, Registration, Row, Tombstone, table_of
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.watch import follow

MAX_RECENT = 1000  # kept; a client that is further behind is dropped
MAX_CLIENTS, MAX_EACH = 16, 8  # in all, and of one token or user: none takes all places
QUIET_S = 5.0  # then a blank line: so a client that is gone is noticed
WATCH_S = 0.2  # how often the log is asked who leads

_OF_ACTION = {
    "enrol": "enrolled",
    "set": "changed",
    "revoke": "revoked",
    "bootstrap": "cluster created",
    "set server": "server changed",
    "remove server": "server removed",
    "set instance": "instance changed",
    "restore": "restored",
    "invite": "invited",
    "withdraw invitation": "invitation withdrawn",
}


class Event(TypedDict):
    """Something that happened: ``index`` is its place in the log, 0 where it has none."""

    index: int
    time: str  # wall clock of this server
    event: str
    subject: str
    detail: str


Follow: TypeAlias = Annotated[
    bool, Field(description="Keep the connection open and stream new events.")
]


class EventHub:
    """Turns what is applied into events, which are kept once for all clients."""

    def __init__(self, machine: Machine, log: OperatorsLog) -> None:
        """``run`` keeps it up to date."""
        self._machine, self._log = machine, log
        self.recent: deque[Event] = deque(maxlen=MAX_RECENT)  # oldest first
        self.followers = Counter[str]()  # by who asks
        self._count = 0  # of all events; a client is behind by what came since it was sent some
        self._grown = asyncio.Event()  # wakes the clients at each event
        self._closed = False
        self._leader: str | None = None
        self._reached: dict[str, bool] = {}

    async def show(self, origin: Origin, follow: Follow = False) -> Pieces:
        """Show the last events as JSON lines, or those that come.

        A client that reads too slowly gets the event "dropped", and no more.
        """
        if not follow:
            yield _lines(self.recent)
            return
        if self.followers[who := origin.operator] >= MAX_EACH:
            raise UnavailableError(f"{who} has {MAX_EACH} event streams already; close one")
        if self.followers.total() >= MAX_CLIENTS:
            raise UnavailableError(f"{MAX_CLIENTS} clients follow this server's events already")
        self.followers[who] += 1
        try:
            sent = self._count
            yield b""  # it is let in
            while self._count > sent or not self._closed:
                new, sent = self._count - sent, self._count
                if new > len(self.recent):
                    detail = f"more than {MAX_RECENT} events were not read"
                    yield _lines([{"event": "dropped", "detail": detail}])
                    return
                if new:
                    yield _lines(list(self.recent)[-new:])
                elif not await self._grows():
                    yield b"\n"
        finally:
            self.followers -= Counter([who])  # which also forgets who has none

    async def _grows(self) -> bool:
        """Wait for an event or the end; False where nothing comes for a while."""
        try:
            async with asyncio.timeout(QUIET_S):
                return await self._grown.wait()
        except TimeoutError:
            return False

    def close(self) -> None:
        """Let all clients go."""
        self._closed = True
        self._grown.set()

    async def run(self) -> None:
        """Tell of what is committed, who leads, and servers lost and found, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow())
            tasks.create_task(self._watch())

    async def _follow(self) -> None:
        async for change in follow(self._machine, index=0):
            if change is None:
                self._tell(0, "snapshot installed", "", "the whole state was replaced")
                continue
            if len(change.rows) == 1 and type(change.rows[0]) is Registration:
                continue  # no mapping has changed
            for what, subject, detail in events_of(self._machine.state, change.rows):
                self._tell(change.index, what, subject, detail)

    async def _watch(self) -> None:
        while True:
            with suppress(UnavailableError):  # the replica is being started
                self._look(self._log.status())
            await asyncio.sleep(WATCH_S)

    def _look(self, status: LogStatus) -> None:
        leader = status.leader
        if leader != self._leader:
            before = f"after {self._leader}" if self._leader else ""
            self._tell(0, "leader elected" if leader else "leader lost", leader or "", before)
            self._leader = leader
        reached = {name: one.connected for name, one in status.others.items()}
        for name in sorted(reached):
            if reached[name] != self._reached.get(name, reached[name]):
                self._tell(0, "reachable" if reached[name] else "unreachable", name, "")
        self._reached = reached

    def _tell(self, index: int, what: str, subject: str, detail: str) -> None:
        time = datetime.now(UTC).isoformat(timespec="milliseconds")
        event = Event(index=index, time=time, event=what, subject=subject, detail=detail)
        self.recent.append(event)
        self._count += 1
        self._grown.set()
        self._grown.clear()


def _lines(events: Iterable[object]) -> bytes:
    return b"".join(json.dumps(event).encode() + b"\n" for event in events)


def events_of(state: State, rows: Sequence[Row]) -> Iterator[tuple[str, str, str]]:
    """Yield (event, subject, detail) of one command by the rows that it changed."""
    clock = next((row for row in rows if isinstance(row, Cluster)), None)
    if clock is not None and clock.restored:
        return  # a piece of a backup: its events are long past
    audited = [row for row in rows if isinstance(row, Audit)]
    for audit in audited:
        yield _OF_ACTION.get(audit.action, audit.action), audit.subject, audit.detail
    if audited:
        return
    there: list[bytes] = []
    gone: list[bytes] = []
    for row in rows:
        match row:
            case Mapping(prefix=prefix):
                there.append(prefix)
            case Tombstone(table, (_, bytes(prefix))) if table == table_of(Mapping):
                gone.append(prefix)
            case Registration(peer):  # it comes behind the mappings of its peer
                name = state.peers[peer].name
                if there:
                    yield "registered", name, " ".join(map(text, there))
                if gone:
                    ended = "withdrawn" if clock is None else "expired"
                    yield ended, name, " ".join(map(text, gone))
                there, gone = [], []
            case _:
                pass
