"""A small server for local clients: so many at a time, each ended with it, none keeps it up.

The protocol is the handler's matter; that clients are few, are dropped without harm when they
misbehave, and are gone when the server is, is here.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Log

REST_S = 5.0  # a client that has not taken the whole answer by then is closed
Handler: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class StreamServer:
    """Serves the clients of one listening socket until it is closed.

    ``handler``: serves one client, which is closed afterwards. OSError, EOFError, ValueError and
    LimitOverrunError out of it drop the client.
    """

    def __init__(self, handler: Handler, most: int, limit: int, log: Log) -> None:
        """``most`` clients at a time, more are closed at once; ``limit``: bytes read ahead."""
        self._handler = handler
        self._most = most
        self._limit = limit
        self._log = log
        self._server: asyncio.Server | None = None
        self._clients: set[asyncio.Task[None]] = set()

    @property
    def is_open(self) -> bool:
        """Whether it was started and not closed since."""
        return self._server is not None

    async def start(self, listener: socket.socket) -> None:
        """Serve a bound stream socket, of whatever family."""
        self._server = await asyncio.start_server(
            self._accept, sock=listener, limit=self._limit, backlog=tcp_listener.ACCEPT_BATCH
        )
        tcp_listener.set_backlog(self._server.sockets)

    async def close(self) -> None:
        """Stop serving; the clients that are left are closed."""
        if self._server is None:
            return
        self._server.close()
        for task in tuple(self._clients):
            task.cancel()
        await asyncio.gather(*self._clients, return_exceptions=True)
        self._server = None

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._clients) >= self._most:
            writer.close()
            return
        task = asyncio.current_task()
        assert task is not None  # asyncio runs this as a task
        self._clients.add(task)
        try:
            await self._handler(reader, writer)
            writer.close()
            async with asyncio.timeout(REST_S):
                await writer.wait_closed()
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            self._log.debug("client dropped", reason=error)
        except asyncio.CancelledError:
            pass  # the task ends here; asyncio would log a cancelled one as an error
        finally:
            self._clients.discard(task)
            writer.close()
            # Only then: asyncio's abort raises once a closing transport has sent its last byte.
            if writer.transport.get_write_buffer_size():
                writer.transport.abort()
