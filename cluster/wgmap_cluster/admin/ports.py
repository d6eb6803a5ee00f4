"""The TCP ports of the admin process, for the API and for metrics.

Any local user can take a port above 1023 while the process restarts. Such a conflict must disable
only this port, and neither the admin socket nor the server. So a taken port is a problem in the
status, and is tried again.
"""

import asyncio
import errno
import socket

from wgmap.addresses import Endpoint
from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Logger
from wgmap.errors import ConfigError
from wgmap_cluster.log.interface import Problem

RETRY_S = 1.0
BACKLOG = 1024  # connections that wait in the kernel: enough for a burst of anonymous clients
_LOG = Logger("admin")


class Port:
    """A TCP listening port from one setting, which is bound again while it is in use elsewhere."""

    def __init__(self, setting: str, endpoint: Endpoint, *, is_dual: bool = False) -> None:
        """Bind the port at once, while the process has the capability for ports below 1024.

        Clients are refused until ``listen``. Raises ConfigError, but not if the port is taken.
        """
        self.problem: Problem | None = None
        self._label = f"{setting} {endpoint}"
        self.endpoint = endpoint
        self._is_dual = is_dual
        self._socket: socket.socket | None = None
        try:
            self._bind()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise ConfigError(f"{self._label}: {error.strerror or error}") from error

    async def listen(self) -> socket.socket:
        """Return the listening socket, as soon as no other program has the port."""
        while True:
            try:
                listener = self._bind()
                listener.listen(BACKLOG)
            except OSError:
                self._report_taken()
                await asyncio.sleep(RETRY_S)
            else:
                self.problem = None
                return listener

    def close(self) -> None:
        """Close the socket, which releases the port."""
        if self._socket is not None:
            self._socket.close()

    def _bind(self) -> socket.socket:
        if self._socket is None:
            self._socket = tcp_listener.bind(self.endpoint, is_dual=self._is_dual)
            self._socket.setblocking(False)
        return self._socket

    def _report_taken(self) -> None:
        if self.problem is not None:
            return
        fix = f"end the program that ss -atp 'sport = {self.endpoint.port}' shows"
        if self.endpoint.port < socket.IPPORT_RESERVED:
            fix += ", and restart wgmap-server"
        else:
            fix += ", or use a port below 1024, which no user can take"
        self.problem = Problem(f"another program has taken {self._label} of this server", fix)
        _LOG.error(self.problem.what, fix=fix)
