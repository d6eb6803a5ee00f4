"""A stream server with a limit on concurrent clients, for local sockets and metrics.

The handler implements the protocol. This module limits the number of clients, drops those that
misbehave, and disconnects all of them when the server closes.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Logger

CLOSE_TIMEOUT_S = 5.0  # for a client to read the rest of its response
Handler: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class StreamServer:
    """Serves the clients of one listening socket until it is closed.

    ``handler`` serves one client, whose connection is closed afterwards. If it raises OSError,
    EOFError, ValueError or LimitOverrunError, only that client is dropped.
    """

    def __init__(
        self,
        handler: Handler,
        max_clients: int,
        buffer_bytes: int,
        log: Logger,
        *,
        evicts: bool = False,
    ) -> None:
        """Create a server for up to ``max_clients``, with ``buffer_bytes`` of read-ahead for each.

        When it is full, it closes each new connection at once. With ``evicts`` it closes the oldest
        one instead, so that idle clients lock nobody out.
        """
        self._evicts = evicts
        self._handler = handler
        self._max_clients = max_clients
        self._buffer_bytes = buffer_bytes
        self._log = log
        self._server: asyncio.Server | None = None
        self._clients: list[asyncio.Task[None]] = []  # the oldest first

    @property
    def is_open(self) -> bool:
        """Whether the server was started and has not been closed."""
        return self._server is not None

    async def start(self, listener: socket.socket) -> None:
        """Start serving on a bound stream socket of any family."""
        self._server = await asyncio.start_server(
            self._on_connection,
            sock=listener,
            limit=self._buffer_bytes,
            backlog=tcp_listener.ACCEPT_BATCH,
        )
        tcp_listener.set_backlog(self._server.sockets)

    async def close(self) -> None:
        """Stop serving, and disconnect the remaining clients."""
        if self._server is None:
            return
        self._server.close()
        for task in tuple(self._clients):
            task.cancel()
        await asyncio.gather(*self._clients, return_exceptions=True)
        self._server = None

    def _evict_oldest(self) -> None:
        """Disconnect the oldest client to admit a new one. It stays listed until its task ends."""
        staying = [task for task in self._clients if not task.cancelling()]
        if len(staying) >= self._max_clients:
            staying[0].cancel()

    async def _on_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        if len(self._clients) >= self._max_clients:
            if not self._evicts:
                writer.close()
                return
            self._evict_oldest()
        task = asyncio.current_task()
        assert task is not None  # asyncio runs this as a task
        self._clients.append(task)
        try:
            await self._handler(reader, writer)
            writer.close()
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await writer.wait_closed()
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            self._log.debug("client dropped", reason=error)
        except asyncio.CancelledError:
            pass  # The task ends here anyway, and asyncio would log its cancellation as an error.
        finally:
            self._clients.remove(task)
            writer.close()
            # The check is needed: abort() raises once a closing transport has sent everything.
            if writer.transport.get_write_buffer_size():
                writer.transport.abort()
