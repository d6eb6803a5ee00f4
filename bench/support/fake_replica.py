"""A fake replica, so that a responder can be measured and tested without Raft or a disk."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import count, islice
from pathlib import Path
from typing import TypeAlias, cast

from wgmap.clock import now
from wgmap.net import unix
from wgmap_cluster.state import registration
from wgmap_cluster.state.commands import Register
from wgmap_cluster.state.rows import Row
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import (
    MAX_BUFFERED_BYTES,
    SOCKET_NAME,
    TO_REPLICA,
    Barrier,
    BarrierDone,
    Frame,
    Lease,
    Message,
    Propose,
    ProposeResult,
    StreamLink,
    ToFollower,
    ToReplica,
)

Responder: TypeAlias = StreamLink[ToFollower, ToReplica]
ROWS_PER_FRAME = 500
FIRST_INDEX = 1
LEASE_S = 3600.0  # longer than any measurement


class BareLease(Message, frozen=True, tag=Lease.__struct_config__.tag):
    """A ``Lease`` without its optional field, which the baseline's responder refuses."""

    until: float


def serve(state_dir: Path, rows: Iterable[Row], state: State, responders: int = 1) -> None:
    """Send the rows to the first ``responders`` that connect, then serve them until killed.

    Barriers succeed at once. Registrations are applied to ``state``, which may be empty if the
    responders will receive none. ``rows`` is read once for each responder.
    """
    asyncio.run(_serve(state_dir, rows, state, responders))


async def _serve(state_dir: Path, rows: Iterable[Row], state: State, responders: int) -> None:
    indexes = count(FIRST_INDEX + 1)

    async def answer(link: Responder) -> None:
        while True:
            for message in await link.receive():
                if isinstance(message, Barrier):
                    link.send(BarrierDone(message.number, ok=True))
                elif isinstance(message, Propose):
                    frame = _commit(state, message, next(indexes))
                    link.send(frame, ProposeResult(message.number, True))
                    for other in links:
                        if other is not link:
                            other.send(frame)

    async with listening(state_dir) as connected:
        links = [await connected.get() for _ in range(responders)]
        for link in links:
            await fill(link, rows, FIRST_INDEX, LEASE_S)
        await asyncio.gather(*map(answer, links))


@asynccontextmanager
async def listening(state_dir: Path) -> AsyncIterator[asyncio.Queue[Responder]]:
    """Listen on the replica's socket, and yield a queue of the responders that connect."""
    links: asyncio.Queue[Responder] = asyncio.Queue()

    def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        links.put_nowait(StreamLink(reader, writer, TO_REPLICA))

    listener = unix.listen(state_dir / SOCKET_NAME)
    server = await asyncio.start_unix_server(on_connection, sock=listener, limit=MAX_BUFFERED_BYTES)
    try:
        yield links
    finally:
        server.close()


async def fill(link: Responder, rows: Iterable[Row], index: int, lease_s: float) -> None:
    """Send a responder a full copy of the tables as of a log index, and a lease."""
    remaining = iter(rows)
    link.send(Frame(index, begins=True))
    while chunk := tuple(islice(remaining, ROWS_PER_FRAME)):
        link.send(Frame(index, chunk))
        await link.drain()
    link.send(Frame(index, ends=True), cast("Lease", BareLease(now() + lease_s)))


def _commit(state: State, proposal: Propose, index: int) -> Frame:
    """Apply a registration, and return the rows that it changes."""
    if not isinstance(proposal.command, Register):
        return Frame(index)
    rows = registration.register(state, proposal.command).rows
    for row in rows:
        state.put(row)
    return Frame(index, rows)
