"""Searches for the cluster's current servers while none of the known ones answers (ADR 20).

The search asks every endpoint that the host knows (``wgmap.protocol.search``), and is repeated with
backoff. Any message through a control tunnel ends it and discards what it has found, so a former
server cannot take a host away from a server that answers it. So while a search would change the
list, the known servers are asked again and again. If it only confirms them, a busy one is asked
once, and the next search waits for the longest interval.
"""

from collections.abc import Iterable

from wgmap.addresses import Endpoint, dns_names, expand
from wgmap.protocol.search import RESEND_S, ForkError, Search
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.servers import SELDOM_S, Servers
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.types import Attachment, OutgoingProbe, Saved

FIRST_WAIT_S = 2.0  # Most silences end sooner.
# After a fork, no result counts for this long. The forger would otherwise win the first search in
# which the true answers are lost.
DISTRUST_S = 600.0
FORK_FIX = "switch off map servers that were removed, or join again: wgmap-agent join"


class ServerSearch:
    """Repeats a ``Search`` for the current map servers, and passes its results to ``Servers``."""

    def __init__(
        self, context: Context, saved: Saved, attachment: Attachment, servers: Servers
    ) -> None:
        self._context = context
        self._saved = saved
        self._attachment = attachment
        self._servers = servers
        self._timers = context.timers
        self._is_active = False  # A search runs, or the next one is scheduled.
        self._search: Search | None = None
        self._retries = 0
        self._distrusted_until = -NEVER
        self._paused_until = -NEVER

    def on_servers_changed(self, now: float) -> None:
        """Start the search for map servers when all are unresponsive, and stop it otherwise."""
        if self._servers.is_alone and not self._is_active:
            self._is_active = True
            self._retries = 0
            self._schedule(now)
        elif self._is_active and not self._servers.is_alone:
            self._is_active = False
            self._search = None
            for timer in (self._begin, self._resend, self._finish):
                self._timers.cancel(timer)
            self._context.problems.remove(FORK_FIX)

    def on_answer(self, now: float, data: bytes) -> None:
        """Handle a datagram that looks like an answer to our search for the current map servers."""
        search = self._search
        if search is None:
            return
        was_answered = search.is_answered
        self._send(search.on_answer(now, data))
        self._timers.call_at(search.ends_at, self._finish)
        if search.is_answered and not was_answered:
            # The network may just be back, so the known servers get a chance before the end.
            self._servers.reset_tunnels(now)

    def _schedule(self, now: float) -> None:
        # The names of removed servers may lead to their successors.
        self._context.effects.resolve.update(dns_names(self._servers.known_endpoints()))
        wait_s = backoff(FIRST_WAIT_S, SELDOM_S, self._retries, self._context.rng)
        self._retries += 1
        self._timers.call_at(max(now + wait_s, self._paused_until), self._begin)

    def _begin(self, now: float) -> None:
        key = self._servers.cluster_key
        if key is None:  # The host was configured without it, and has never reached a server.
            return
        self._context.counters["server_searches"] += 1
        endpoints = expand(self._servers.known_endpoints(), self._saved.resolved)
        self._search = Search(now, key, endpoints, self._context.rng.randbytes)
        self._timers.call_at(self._search.ends_at, self._finish)
        self._resend(now)

    def _resend(self, now: float) -> None:
        assert self._search is not None, "the timer is cancelled with the search"
        self._send(self._search.queries())
        if self._search.is_answered:
            is_confirmation = self._confirms_servers(self._search)
            for server in self._servers.all:
                if not (is_confirmation and server.is_busy(now)):
                    self._servers.ping(now, server)
        self._timers.call_at(now + RESEND_S, self._resend)

    def _confirms_servers(self, search: Search) -> bool:
        """Return whether the search for map servers has found just those that we already use.

        It has not if the answers contradict each other (``ForkError``).
        """
        try:
            found = search.result()
        except ForkError:
            return False
        return found is not None and self._servers.are_listed_in(found)

    def _send(self, queries: Iterable[tuple[Endpoint, bytes]]) -> None:
        for destination, query in queries:
            for source in self._attachment.underlay:  # Any of the uplinks may be dead.
                if source.version == destination.address.version:
                    self._context.replies.probes.append(OutgoingProbe(source, destination, query))

    def _finish(self, now: float) -> None:
        assert self._search is not None, "the timer is cancelled with the search"
        search = self._search
        self._search = None
        self._timers.cancel(self._resend)
        if self._confirms_servers(search) and self._servers.is_any_busy(now):
            self._paused_until = now + SELDOM_S
        self._schedule(now)
        try:
            found = search.result()
        except ForkError as error:
            self._distrusted_until = now + DISTRUST_S
            self._context.problems.add(now, FORK_FIX, str(error), FORK_FIX, DISTRUST_S)
            return
        if found is not None and now >= self._distrusted_until:
            self._servers.adopt(now, found)
