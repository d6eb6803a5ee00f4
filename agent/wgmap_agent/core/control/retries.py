"""The retry schedule of requests to the map servers: server selection and timeouts (ADR 9).

Lookups, names, reports, and a gateway's queries and polls share it, and with it the measured round
trips. Each of them keeps its own messages and timers, and decides when to give up.

A request goes to the preferred server first, and to one more after two round trips without a reply.
So a server that has just died costs milliseconds. Repeats follow with exponential backoff, each to
three servers. Only the fourth goes to all that are left, in case most of a large cluster has died.

Copies help against a dead server, and harm an overloaded one. If even the first reply to a request
was slow, the servers count as *overloaded* until a request is answered quickly again. Meanwhile
each timeout is at least twice as long as that reply took, and causes a single copy.
"""

from collections import Counter
from dataclasses import dataclass, field
from ipaddress import IPv6Address

from wgmap_agent.core.context import Context
from wgmap_agent.core.control.servers import Server, Servers
from wgmap_agent.core.schedule import backoff

MAX_HEDGE_DELAY_S = 0.5  # The estimate of a round trip may be far too high.
REPEAT_SERVERS = 3  # that get one repeat: all of a usual cluster
REPEAT_TO_ALL = 4  # the number of the repeat that goes to all servers that were not asked yet
MAX_BACKOFF_FACTOR = 20  # the longest interval between retries, in ``Settings.lookup_retry_s``


@dataclass(slots=True)
class Attempts:
    """The transmissions of one request so far: to which map servers, and when."""

    needs_leader: bool = False  # The server consults the leader before it answers.
    has_priority: bool = False  # The server answers it quickly even in an overload.
    repeats: int = 0  # The hedge is not one of them.
    copies: Counter[Server] = field(default_factory=Counter)
    asked_at: dict[Server, float] = field(default_factory=dict)  # the first copy to each server
    last_asked_at: dict[Server, float] = field(default_factory=dict)
    is_answered: bool = False

    def add(self, now: float, server: Server) -> None:
        """Record one transmission of the request to a map server."""
        self.copies[server] += 1
        self.asked_at.setdefault(server, now)
        self.last_asked_at[server] = now


class RetrySchedule:
    """Chooses the map servers and the timeout for a request's next attempt, and tracks overload."""

    def __init__(self, context: Context, servers: Servers) -> None:
        self._settings = context.settings
        self._rng = context.rng
        self.servers = servers
        self._overload_delay_s = 0.0  # of the last request's first reply; 0 unless that was slow

    @property
    def is_overloaded(self) -> bool:
        """Whether the map servers seem overloaded: the first reply to the last request was slow."""
        return self._overload_delay_s > 0

    def attempt(self, now: float, attempts: Attempts) -> list[IPv6Address]:
        """Record a request's next attempt, and return the control addresses of its recipients."""
        if attempts.copies:
            servers = self.retry(now, attempts)
        else:
            servers = self.first(now, self.servers.order(now)[:1])
        for server in servers:
            attempts.add(now, server)
        return [server.info.control_address for server in servers]

    def first(self, now: float, wanted: list[Server]) -> list[Server]:
        """Return the servers for a request's first attempt: all of them while no RTT is known."""
        if wanted[0].rtt is None and not self.is_overloaded:
            return list(dict.fromkeys((*wanted, *self.servers.order(now))))
        return wanted

    def retry(self, now: float, attempts: Attempts) -> list[Server]:
        """Count a timeout, and return the servers for the hedged request or the retransmission."""
        servers = self.servers.order(now)
        copies = attempts.copies
        if self._may_hedge(attempts):
            return [server for server in servers if not copies[server]][:1]
        attempts.repeats += 1
        in_turn = sorted(servers, key=lambda server: (server.unresponsive, copies[server]))
        if self.is_overloaded:
            return in_turn[:1]
        chosen = in_turn[:REPEAT_SERVERS]
        unasked = [server for server in in_turn if not copies[server]]
        if attempts.repeats == 1 and chosen[0] in unasked:
            return unasked[:REPEAT_SERVERS]  # The others may still answer.
        if attempts.repeats == REPEAT_TO_ALL:
            return list(dict.fromkeys((*chosen, *unasked)))
        return chosen

    def deadline(self, now: float, attempts: Attempts) -> float:
        """Return the time of the next attempt: after the hedging delay, and then with backoff."""
        settings = self._settings
        first_server = next(iter(attempts.asked_at))
        delay_s = settings.hedge_rtts * (first_server.rtt or 0.0)
        if attempts.needs_leader:
            delay_s *= 2
        delay_s = min(max(delay_s, settings.hedge_min_s), MAX_HEDGE_DELAY_S)
        # A server drops a request that has waited for the staleness limit.
        delay_s = max(delay_s, min(2 * self._overload_delay_s, settings.staleness_s))
        if self._may_hedge(attempts):
            return now + delay_s
        # On a slow line, a repeat before any reply can be back would only lengthen the queue.
        initial_s = max(delay_s, settings.lookup_retry_s, self.servers.shortest_rtt())
        max_s = max(initial_s, MAX_BACKOFF_FACTOR * settings.lookup_retry_s)
        return now + backoff(initial_s, max_s, attempts.repeats, self._rng)

    def on_answer(self, now: float, attempts: Attempts, source: IPv6Address) -> None:
        """Update the servers' RTT and order of preference from an answer other than a Map-Reply.

        A server that was asked earlier and stayed silent is demoted, but not marked unresponsive:
        it may have ignored the request because of its rate limit, or for lack of a lease.
        """
        server = self.servers.at(source)
        if server is None or server not in attempts.asked_at or attempts.is_answered:
            return
        asked_at = attempts.asked_at[server]
        overtaken = [other for other, at in attempts.asked_at.items() if at < asked_at]
        self.servers.prefer(server, overtaken)
        # The first sample is left to a lookup, which measures all servers at once. An answer after
        # several copies may belong to any of them (Karn's algorithm).
        if server.rtt is not None and attempts.copies[server] == 1:
            self.servers.add_rtt_sample(now, server, asked_at)
        self.detect_overload(now, attempts, server)

    def detect_overload(self, now: float, attempts: Attempts, server: Server) -> None:
        """Detect server overload from the delay of the first reply to an ordinary request.

        The delay counts from the last copy to that server, so that a lost packet is no overload.
        """
        is_first = not attempts.is_answered
        attempts.is_answered = True
        if not is_first or attempts.needs_leader or attempts.has_priority:
            return
        delay_s = now - attempts.last_asked_at.get(server, now)
        usual_s = self._settings.hedge_rtts * self.servers.shortest_rtt()
        if all(known.rtt is None for known in self.servers.all):
            usual_s = MAX_HEDGE_DELAY_S  # The request may have waited for a handshake.
        is_slow = delay_s > usual_s + self._settings.lookup_retry_s / 2
        self._overload_delay_s = delay_s if is_slow else 0.0

    def _may_hedge(self, attempts: Attempts) -> bool:
        return len(attempts.asked_at) == 1 and len(self.servers.all) > 1
