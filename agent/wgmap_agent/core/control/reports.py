"""Sends this host's report to the map servers until their log has it (ADR 23).

Each answer has the settings that the servers assign to this host. The host part decides about
those, and gives a new report in return.
"""

from msgspec.structs import replace

from wgmap.protocol import following
from wgmap.protocol.following import Answer, Notice, Report
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.registration import retry_wait_s
from wgmap_agent.core.control.servers import Server, Servers

_NONCE_BITS = 63


class Reports:
    """The current report, and the state of its delivery."""

    def __init__(self, context: Context, servers: Servers) -> None:
        self._context = context
        self._servers = servers
        self._timers = context.timers
        self._report: Report | None = None
        self._attempts = 0
        self._last_sender: Server | None = None  # It is alive, so it gets the next attempt.

    @property
    def is_pending(self) -> bool:
        """Whether no server has confirmed yet that the log has the current report."""
        return self._timers.is_set(self._send)

    def set(self, now: float, report: Report) -> None:
        """Send this report from now on. Its nonce is replaced."""
        self._report = replace(report, nonce=self._context.rng.getrandbits(_NONCE_BITS))
        self.repeat(now)

    def repeat(self, now: float) -> None:
        """Send the report again, even if it was recorded."""
        self._attempts = 0
        self._timers.call_at(now, self._send)

    def on_server_available(self, now: float) -> None:
        """End the backoff of a report that is not recorded yet."""
        if self._attempts > 1 and self.is_pending:
            self.repeat(now)

    def on_message(self, now: float, server: Server, message: Answer | Notice) -> None:
        """Handle a server's message. An answer to the current report goes to the host part."""
        if isinstance(message, Notice):
            if message.is_outdated:
                self._last_sender = server
                self.repeat(now)
        elif self._report is not None and message.nonce == self._report.nonce:
            self._last_sender = server
            self._context.effects.answers.append(message)
            if message.is_recorded:
                self._timers.cancel(self._send)

    def _send(self, now: float) -> None:
        if self._report is None:
            return
        servers = self._servers.order(now)
        server = self._last_sender or servers[self._attempts % len(servers)]
        self._last_sender = None
        self._servers.send(server, following.encode(self._report), since=None)
        self._timers.call_at(now + retry_wait_s(self._attempts, self._context.rng), self._send)
        self._attempts += 1
