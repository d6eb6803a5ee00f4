"""Runs the TLS connections that carry control tunnels where UDP is blocked.

The core decides which of these *links* it wants (``tls_fallback``), and is told of their events.
"""

import asyncio
import importlib
from collections.abc import Callable
from functools import partial

from wgmap.addresses import Endpoint
from wgmap.daemon.log import Logger
from wgmap.errors import UnavailableError
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.types import TlsLink
from wgmap_agent.host.tasks import start_task

log = Logger("agent")


class TlsLinks:
    """The TLS connections (links) that carry control tunnels over TCP, each run by its own task."""

    def __init__(
        self,
        config: AgentConfig,
        on_opened: Callable[[TlsLink, Endpoint], None],
        on_failed: Callable[[TlsLink, str], None],
    ) -> None:
        """Store the callbacks, without opening any TLS connection yet.

        ``on_opened`` gets the loopback endpoint at which WireGuard reaches a new connection, and
        ``on_failed`` the reason why a connection has ended.
        """
        self.config = config  # for the next links
        self._on_opened = on_opened
        self._on_failed = on_failed
        self._tasks: dict[TlsLink, asyncio.Task[None]] = {}

    def update(self, links: frozenset[TlsLink]) -> None:
        """Open and close TLS connections to map servers, so that exactly the given ones run.

        Call this before a control tunnel gets another endpoint. A late message from its old TLS
        connection would make WireGuard roam back.
        """
        for link in self._tasks.keys() - links:
            self._tasks.pop(link).cancel()
        for link in links - self._tasks.keys():
            self._tasks[link] = start_task(self._run(link))

    async def close(self) -> None:
        """Close all TLS connections to the map servers."""
        tasks = list(self._tasks.values())
        self.update(frozenset())
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, link: TlsLink) -> None:
        # Few hosts ever need aiohttp, and its import would stop the loop for too long.
        await asyncio.to_thread(importlib.import_module, "wgmap.net.tls_link")
        from wgmap.net import tls_link  # noqa: PLC0415

        try:
            await tls_link.run(
                link.host,
                link.address,
                self.config.control.port,
                partial(self._report_open, link),
                key=link.server,
                fwmark=self.config.underlay.fwmark,
            )
        except UnavailableError as error:
            log.debug("TLS link failed", reason=error)
            self._on_failed(link, str(error))

    def _report_open(self, link: TlsLink, endpoint: Endpoint) -> None:
        log.info("UDP gets no answer, so a control tunnel uses TLS", server=link.host)
        self._on_opened(link, endpoint)
