"""A gateway's client of the map servers: queries with retries, and polls for changes.

A gateway caches the servers' answers about devices and their grants, and must learn when one is no
longer true. So it polls the *feed* of the prefixes that have changed; ``feed`` decides when. The
caller gets each result as a ``ChangeSet``, and *refreshes* (asks again for) its answers about those
prefixes. All its other answers count as confirmed.

That misses no change only if no answer is older than the feed, so both carry an index of the log.
Suppose that the device 10.9.0.7 is revoked at index 41, and a poll has reported the changes up to
42. A delayed answer from index 40 would admit the device, and no later poll would name it again. So
the client drops that answer, and repeats the query. It also drops an answer that is older than the
last one to the same query, which would bring back a right until the next poll.

A refresh that gets no answer fails after MAX_UNCONFIRMED_POLLS answered periodic polls, not after
some time. Polls are answered only with a quorum, so an outage of the servers fails no refresh.

``wgmap.protocol.devices`` has the messages. Nothing here does I/O.
"""

import random
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from typing import Any, NamedTuple, Protocol, TypeAlias

from wgmap.protocol.devices import (
    SITES_PER_ANSWER,
    ChangeNotice,
    Changes,
    DeviceAnswer,
    DeviceQuery,
    Hint,
    Hinted,
    PairAnswer,
    PairQuery,
    SiteAnswer,
    SiteEndpoint,
    SiteQuery,
    ToGateway,
    ToServer,
    decode_to_gateway,
    encode,
)
from wgmap.protocol.parts import Reassembly
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_agent.core.control.retries import Attempts, RetrySchedule
from wgmap_agent.core.schedule import NEVER, BoundedDict, Timers
from wgmap_agent.gateway.feed import ChangeSet, Feed

MAX_PENDING = (
    2_048  # queries of each type, so that a flood of one type leaves capacity for the other
)
# Refreshes go out at 1,000 a second, which is a third of what a server allows a peer.
REFRESH_BATCH = 20
REFRESH_INTERVAL_S = 0.02
MAX_PENDING_REFRESHES = 256
# A refresh fails after so many answered polls: five minutes. A full gateway needs two for all.
MAX_UNCONFIRMED_POLLS = 600
MAX_AHEAD = 16_384  # answers that are newer than the feed; more than a server gives in one poll
# A site query goes out after these numbers of answered polls, which show that there is a quorum.
# It is given up after two minutes, because by then most sites have started a handshake themselves.
SITE_QUERY_POLLS = (1, 2, 3, 4, 6, 8, 16, 32, 64, 128, 256)

Query: TypeAlias = DeviceQuery | PairQuery
# It gets the time, the query, and its DeviceAnswer or PairAnswer, or None if no server answered.
OnAnswer: TypeAlias = Callable[[float, Any, Any], None]


class Listener(Protocol):
    """Receives the map servers' messages to a gateway that answer no device or ACL lookup.

    These are the changes from polls, hints that a device is connected at another group member, and
    the last endpoints of sites.
    """

    def on_changes(self, now: float, changes: ChangeSet) -> None:
        """Handle the changes, if any, from a poll of the servers. One call precedes all answers."""

    def on_hinted(self, now: float, hinted: Hinted) -> None:
        """Handle the news (hint) that a device is connected to the gateway's other host."""

    def on_outdated_hint(self, now: float, hinted: Hinted) -> None:
        """Handle news of a device's connection at another gateway host, with stale device data.

        The device may have changed since, or has a deadline, so its data must come from a lookup.
        """

    def on_hints_wanted(self, now: float) -> None:
        """Handle the news that a server or another member has started, and so has no hints."""

    def on_site(self, now: float, site: SiteEndpoint) -> None:
        """Handle a site's endpoint from ``list_sites``. Another server may have a newer one."""


@dataclass(slots=True)
class _Pending:
    on_answer: OnAnswer
    is_refresh: bool
    expires_at: float
    attempts: Attempts = field(default_factory=Attempts)


class _PendingPage(NamedTuple):
    query: SiteQuery
    first_poll: int  # the count of answered polls when the query was made


class _Unconfirmed(NamedTuple):
    on_answer: OnAnswer
    last_poll: int  # the count of answered polls at which the refresh fails
    confirmed_at: float  # the time of the last poll that did not name it


class _Ahead(NamedTuple):
    log_index: int
    received_at: float


class ServerClient:
    """Sends a gateway's device and ACL lookups to the map servers, and polls them for changes."""

    def __init__(
        self,
        timers: Timers,
        schedule: Callable[[], RetrySchedule],
        listener: Listener,
        counters: Counter[str],
        rng: random.Random,
    ) -> None:
        """Set up the client without sending anything. The caller runs ``timers``.

        ``schedule`` returns the current retry schedule, which a reload of the agent replaces.
        """
        self._timers = timers
        self._schedule = schedule
        self._listener = listener
        self._counters = counters
        self._datagrams: list[tuple[IPv6Address, bytes]] = []
        self._reassembly = Reassembly()  # Only answers can be long.
        self._pending: dict[type, dict[Query, _Pending]] = {DeviceQuery: {}, PairQuery: {}}
        self._refreshes: OrderedDict[Query, OnAnswer] = OrderedDict()  # not yet sent
        self._pending_refreshes = 0
        self._unconfirmed: OrderedDict[Query, _Unconfirmed] = OrderedDict()  # the oldest first
        self._site_pages: dict[IPv6Address, _PendingPage] = {}  # by server
        self.feed = Feed(timers, schedule, self, rng)
        self._last_server: IPv6Address | None = None  # It has sent the last answer, so had a lease.
        self._ahead = BoundedDict[Query, _Ahead](MAX_AHEAD)  # the last answers, if beyond the feed

    @property
    def is_refreshing(self) -> bool:
        """Whether a poll, or a changed device or ACL address pair, waits for a server's answer."""
        return bool(self._unconfirmed) or self.feed.is_catching_up

    @property
    def confirmed_at(self) -> float:
        """The time at which the gateway's cached answers were last known current, or -NEVER."""
        oldest = next(iter(self._unconfirmed.values()), None)
        return self.feed.confirmed_at if oldest is None else oldest.confirmed_at

    def start(self, now: float) -> None:
        """Begin to poll for changes."""
        self.feed.start(now)

    def ask(self, now: float, query: Query, on_answer: OnAnswer) -> bool:
        """Send a device or ACL lookup for which a packet waits; return False if too many are open.

        ``on_answer`` is called once, however often a pending lookup is asked again.
        """
        pending = self._pending[type(query)]
        if query in pending:
            return True
        if len(pending) >= MAX_PENDING:
            self._counters["queries_refused"] += 1
            return False
        pending[query] = _Pending(on_answer, is_refresh=False, expires_at=now + ANSWER_TIMEOUT_S)
        self._send_query(now, query)
        return True

    def refresh(
        self, now: float, query: Query, on_answer: OnAnswer, *, is_urgent: bool = False
    ) -> None:
        """Queue a background device or ACL lookup, which is rate-limited and retransmitted.

        An urgent one goes to the front. The queue has each lookup only once, but no size limit.
        """
        last_poll = self.feed.periodic_polls + MAX_UNCONFIRMED_POLLS
        unconfirmed = _Unconfirmed(on_answer, last_poll, self.feed.confirmed_at)
        self._unconfirmed.setdefault(query, unconfirmed)
        self._refreshes[query] = on_answer
        if is_urgent:
            self._refreshes.move_to_end(query, last=False)
        if not self._timers.is_set(self._send_refreshes):
            self._timers.call_at(now, self._send_refreshes)

    def cancel(self, query: Query) -> None:
        """Cancel a device or ACL lookup, if it is queued or pending."""
        self._unconfirmed.pop(query, None)
        self._refreshes.pop(query, None)
        self._finish(query)

    def send(self, server: IPv6Address, message: ToServer) -> None:
        """Send a message once, to the map server with a control address."""
        self._datagrams.append((server, encode(message)))

    def send_hint(self, hint: Hint, repeats: int = 0) -> None:
        """Tell the gateway group's other hosts, through a map server, that a device is connected.

        The message is not acknowledged. It goes to the server that has answered last, which may
        have died since. So the ``repeats`` of a hint go to the subscribed servers in turn.
        """
        first = self._last_server or self._schedule().servers.all[0].info.control_address
        servers = self.feed.subscribed_servers if self.feed.is_subscribed else [first]
        start = servers.index(first) if first in servers else 0
        self.send(servers[(start + repeats) % len(servers)], hint)

    def list_sites(self, now: float) -> None:
        """Ask for the last endpoints of the group's sites, after the next periodic poll.

        Every server is asked, because a hint goes to only one. They answer only the holder.
        """
        first = _PendingPage(SiteQuery(), self.feed.periodic_polls)
        servers = self._schedule().servers.all
        self._site_pages = {server.info.control_address: first for server in servers}
        self.feed.poll_soon(now)

    def take_datagrams(self) -> list[tuple[IPv6Address, bytes]]:
        """Return and clear the datagrams for the servers' LISP port."""
        datagrams = self._datagrams
        self._datagrams = []
        return datagrams

    def on_datagram(self, now: float, source: IPv6Address, datagram: bytes) -> None:
        """Handle a datagram from a LISP port in the control tunnel."""
        if self._schedule().servers.at(source) is None:
            self._counters["messages_invalid"] += 1
            return
        data = self._reassembly.add(datagram, source)
        if data is None:
            return
        try:
            message = decode_to_gateway(data)
        except ValueError:
            self._counters["messages_invalid"] += 1
            return
        self._dispatch(now, source, message)

    def _dispatch(self, now: float, source: IPv6Address, message: ToGateway) -> None:
        match message:
            case Changes():
                self._last_server = source
                self.feed.on_changes(now, source, message)
            case ChangeNotice():
                self.feed.on_notice(now, source, message)
            case DeviceAnswer():
                self._on_answer(now, source, DeviceQuery(message.key), message)
            case PairAnswer():
                self._on_answer(
                    now, source, PairQuery(message.source, message.destination), message
                )
            case Hinted(index, hint, device) if device.deadline is None and self._is_current(
                DeviceQuery(hint.key), index
            ):
                self._listener.on_hinted(now, message)
            case Hinted():
                self._listener.on_outdated_hint(now, message)
            case SiteAnswer():
                self._on_sites(now, source, message)

    # Queries

    def _send_query(self, now: float, query: Query) -> None:
        pending = self._pending[type(query)][query]
        if now >= pending.expires_at:
            self._give_up(now, query, pending)
            return
        self._counters["queries"] += 1
        if pending.attempts.repeats:  # A poll tells an outage from a query that is ignored.
            self.feed.poll_soon(now)
        schedule = self._schedule()
        message = DeviceQuery(query.key, now) if isinstance(query, DeviceQuery) else query
        for server in schedule.attempt(now, pending.attempts):
            self.send(server, message)
        deadline = schedule.deadline(now, pending.attempts)
        self._timers.call_at(min(deadline, pending.expires_at), self._send_query, query)

    def _give_up(self, now: float, query: Query, pending: _Pending) -> None:
        self._counters["queries_unanswered"] += 1
        self._finish(query)
        if pending.is_refresh:
            self.refresh(now, query, pending.on_answer)
        else:
            pending.on_answer(now, query, None)

    def _send_refreshes(self, now: float) -> None:
        capacity = min(REFRESH_BATCH, MAX_PENDING_REFRESHES - self._pending_refreshes)
        for _ in range(min(capacity, len(self._refreshes))):
            query, on_answer = self._refreshes.popitem(last=False)
            self._finish(query)  # A pending one would not be repeated for ever.
            self._pending[type(query)][query] = _Pending(
                on_answer, is_refresh=True, expires_at=now + ANSWER_TIMEOUT_S
            )
            self._pending_refreshes += 1
            self._send_query(now, query)
        if self._refreshes:
            self._timers.call_at(now + REFRESH_INTERVAL_S, self._send_refreshes)

    def _on_answer(
        self, now: float, source: IPv6Address, query: Query, answer: DeviceAnswer | PairAnswer
    ) -> None:
        if not self._is_current(query, answer.index):
            self._counters["answers_outdated"] += 1  # The query's timer repeats it.
        elif pending := self._finish(query):
            self._schedule().on_answer(now, pending.attempts, source)
            self._unconfirmed.pop(query, None)
            self._last_server = source
            if self.feed.last is not None and answer.index > self.feed.last.position:
                self._ahead[query] = _Ahead(answer.index, now)
            pending.on_answer(now, query, answer)

    def _fail_overdue_refreshes(self, now: float) -> None:
        while self._unconfirmed:
            query, oldest = next(iter(self._unconfirmed.items()))
            if self.feed.periodic_polls < oldest.last_poll:
                return
            self.cancel(query)
            oldest.on_answer(now, query, None)

    def _finish(self, query: Query) -> _Pending | None:
        pending = self._pending[type(query)].pop(query, None)
        if pending is not None:
            self._timers.cancel(self._send_query, query)
            self._pending_refreshes -= pending.is_refresh
        return pending

    # The endpoints of sites

    def _send_site_queries(self, now: float) -> None:
        for server, page in list(self._site_pages.items()):
            polls = self.feed.periodic_polls - page.first_poll
            if polls in SITE_QUERY_POLLS:
                self.send(server, page.query)
                if polls == SITE_QUERY_POLLS[2]:  # If the server is dead, the polls can end.
                    self.feed.renew(now, server)
            elif polls > SITE_QUERY_POLLS[-1]:
                del self._site_pages[server]

    def _on_sites(self, now: float, source: IPv6Address, answer: SiteAnswer) -> None:
        page = self._site_pages.get(source)
        if page is None or page.query.after != answer.after:
            return
        del self._site_pages[source]
        for site in answer.sites:
            self._listener.on_site(now, site)
        if len(answer.sites) == SITES_PER_ANSWER:
            query = SiteQuery(answer.sites[-1].key)
            self._site_pages[source] = _PendingPage(query, self.feed.periodic_polls)
            self.send(source, query)
            self.feed.poll_soon(now)

    # The feed of changes

    def _is_current(self, query: Query, index: int) -> bool:
        """Return whether an answer's log index is not behind the last poll or last answer."""
        if query in self._ahead and index < self._ahead[query].log_index:
            return False
        return self.feed.last is not None and index >= self.feed.last.position

    def needs_polls(self) -> bool:
        """Return whether a refresh or a site query waits. A dead server's site query does not."""
        if self._unconfirmed:
            return True
        return any(server in self._site_pages for server in self.feed.subscribed_servers)

    def on_changes(
        self, now: float, changes: ChangeSet, asked_at: float, *, is_new_cluster: bool
    ) -> None:
        """Pass on the changes from a poll that was first sent at ``asked_at``."""
        self._forget_ahead(NEVER if is_new_cluster else asked_at - ANSWER_TIMEOUT_S)
        self._listener.on_changes(now, changes)

    def on_periodic_poll(self, now: float) -> None:
        """Fail overdue refreshes and repeat site queries, because a quorum has answered."""
        self._fail_overdue_refreshes(now)
        self._send_site_queries(now)

    def on_hints_wanted(self, now: float) -> None:
        """Pass on the news that a server or another member has no hints."""
        self._listener.on_hints_wanted(now)

    def _forget_ahead(self, before: float) -> None:
        """Forget the log indexes of answers that were newer than the last poll when they came.

        Only those received ``before`` a time go: the polls have caught up by now, or were reset.
        """
        for query in [query for query, each in self._ahead.items() if each.received_at < before]:
            del self._ahead[query]
