"""asyncio streams over a Unix socket. ``unix`` itself stays free of asyncio, which loads slowly."""

import asyncio
from pathlib import Path

from wgmap.net import unix

DEFAULT_LIMIT_BYTES = 1 << 16  # asyncio's own default


async def connect(
    path: Path, *, limit: int = DEFAULT_LIMIT_BYTES
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a socket, and return its streams. ``limit`` is the reader's buffer, in bytes.

    Raises OSError: BlockingIOError if the listener's backlog is full. ``open_unix_connection`` of
    asyncio takes that EAGAIN for a connection in progress, and returns an unconnected socket.
    """
    return await asyncio.open_connection(sock=unix.connect(path, 0), limit=limit)
