"""A replica's end of its link to responders, without a replica."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import islice
from pathlib import Path
from typing import TypeAlias

from wgmap.clock import now
from wgmap.net import unix
from wgmap_cluster.state.rows import Row
from wgmap_cluster.stream.messages import (
    MAX_BUFFERED_BYTES,
    SOCKET_NAME,
    TO_REPLICA,
    Frame,
    Lease,
    Link,
    ToFollower,
    ToReplica,
)

Responder: TypeAlias = Link[ToFollower, ToReplica]
_CHUNK = 500  # rows of a frame


@asynccontextmanager
async def listening(state_dir: Path) -> AsyncIterator[asyncio.Queue[Responder]]:
    """Listen as a replica does; yields the responders that come."""
    came: asyncio.Queue[Responder] = asyncio.Queue()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        came.put_nowait(Link(reader, writer, TO_REPLICA))

    sock = unix.listen(state_dir / SOCKET_NAME)
    server = await asyncio.start_unix_server(accept, sock=sock, limit=MAX_BUFFERED_BYTES)
    try:
        yield came
    finally:
        server.close()


async def fill(link: Responder, rows: Iterable[Row], index: int, lease_s: float) -> None:
    """Give a responder these rows as of an index, and a lease."""
    left = iter(rows)
    link.send(Frame(index, begins=True))
    while chunk := tuple(islice(left, _CHUNK)):
        link.send(Frame(index, chunk))
        await link.drain()
    link.send(Frame(index, ends=True), Lease(now() + lease_s))
