"""Keeps the mappings in use confirmed, and subscribed to at all map servers (RFC 9437; ADR 8).

A lookup subscribes the agent at one server, and its ``checks`` at all others. The answer to a check
has each peer's *stamp*. An equal one confirms the mapping as a reply would, but only if the tunnel
has that mapping just as the server stated it. So a check extends rights, and never gives any.

A mapping is *refreshed*, that is, looked up again, if its stamp is outdated, if it is unconfirmed
or tentative, or when its TTL ends. A router's or a group's is also looked up at a second server at
once, because its failover must be noticed even if the first server dies with it.

An agent whose address changes relies on no subscription: if its peer has moved too, neither can
reach the other, and only a server can tell them where to send. So it checks at all servers at once.

A peer may be able to suppress the records about it, for example if it routes our packets to the
servers and drops some. It must not keep its access that way, yet an outage of the servers must take
no access away.

A mapping is *overdue* when the TTL of its last authoritative record has ended, or if it never had
one. It is then refreshed in *trials* of RETRY_S each. A trial fails only if a server answers
another lookup with authority meanwhile, which shows that there is no outage. A few failures in a
row end the mapping. So ``overdue_at`` only starts trials, whereas ``confirm_by`` is a deadline, at
which the mapping ends even in an outage. For a confirmed mapping, that is the limit on the age of
access rights.

The ``Bound`` holds that limit, and one saved time: when a quorum last confirmed the oldest mapping.
This module advances the time. While it is older than the limit, the agent refuses mappings without
authority, also the *known peers*: its saved cache of the mappings of peers that it has reached.

Grants have no version, so a delayed notification, or a server that lags, can replace newer ones.
New grants are therefore *tentative*, and refreshed, until a server has repeated them after the
staleness limit, the longest lag of a server with a lease. A reply counts from the time of its
request.

The list of map servers is kept up to date in the same way, under the key SERVER_LIST.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from wgmap.addresses import IPNetwork
from wgmap.identifiers import PeerId
from wgmap.lisp.messages import Record
from wgmap.protocol.checks import NO_STAMP
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.bound import Bound
from wgmap_agent.core.control.checks import Checked, Checks
from wgmap_agent.core.control.known_peers import KnownPeers
from wgmap_agent.core.control.lookups import Lookups
from wgmap_agent.core.control.records import RecordReader, Stamp
from wgmap_agent.core.control.servers import SERVER_LIST, Server, ServerReturned, Servers
from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.types import Mapping

ROUTER_SERVERS = 2  # at which a router's mapping is subscribed to without waiting for a check
RETRY_S = 30.0  # after a refresh that got no answer, or could not be started
MAX_FAILED_TRIALS = 3  # A quorum may have returned only at the end of the first one.
UNCONFIRMED_RETRY_S = 1.0  # after a non-authoritative answer; doubled up to RETRY_S
# The second server may lag behind the first by the staleness limit, so it is asked a little later.
SECOND_SERVER_MARGIN = 1.25
MAX_DOUBLINGS = 5  # of that delay, while refreshes add no server
# A whole fleet sees a server fail or return at once, so what follows is spread over this time.
SPREAD_S = 5.0
# A server's first answer has waited for a handshake, so the first check measures its round trip.
FIRST_CHECK_S = 1.25
ORPHAN_CHECKS = 5  # with waits that double from SPREAD_S; the periodic checks are then as frequent
MOVE_DELAY_S = 0.005  # After a move, the control tunnels must get their new source address first.
CACHE_INTERVAL_S = 30.0  # between two updates of a known peer whose mapping has not changed
CACHE_RENEWALS = 24  # in a known peer's lifetime, by checks; each may cost a write to the disk


@dataclass(slots=True)
class Subscription:
    """A mapping in use, and the servers that notify us of its changes."""

    mapping: Mapping
    confirmed_at: float  # by a quorum; initially the time of the ``Bound``
    confirm_by: float  # The mapping is given up then.
    servers: set[Server] = field(default_factory=set)
    stamp: bytes = NO_STAMP  # of the last authoritative message that the tunnel has taken
    view: object = None  # as in ``Stamp``
    is_as_stamped: bool = False  # ``mapping`` is just what that message has stated.
    is_outdated: bool = False  # according to a check, until the tunnel takes such a message
    cached_at: float = -NEVER  # when it was last added to the known peers
    unconfirmed_count: int = 0  # non-authoritative mappings since the last authoritative one
    # The servers that were asked since the last refresh that added a server, each with the ordinal
    # number of its latest refresh.
    asked: dict[Server, int] = field(default_factory=dict)
    overdue_at: float = -NEVER  # the end of the last authoritative TTL; trials begin then
    trial_began_at: float = NEVER  # NEVER: No trial is under way.
    failed_trials: int = 0  # in a row
    tentative_since: float = NEVER  # NEVER: A server has repeated the grants.

    @property
    def is_tentative(self) -> bool:
        """Whether the peer's grants are unconfirmed, as they may come from a reordered message."""
        return self.tentative_since != NEVER

    @property
    def refresh_count(self) -> int:
        """The number of refreshes since the last one that added a server."""
        return max(self.asked.values(), default=0)

    def on_current(self, now: float, expires: float) -> None:
        """End all doubts about the mapping, which a quorum has stated or confirmed."""
        self.is_outdated = False
        if now < expires:
            self.overdue_at = expires
            self.trial_began_at = NEVER
            self.failed_trials = 0

    def is_stale(self, now: float) -> bool:
        """Return whether the mapping is unconfirmed, expired or outdated."""
        return self.mapping.confirmed is None or self.mapping.expires <= now or self.is_outdated


@dataclass(frozen=True, slots=True)
class MappingExpired(CoreEvent):
    """Event: no server has confirmed a peer's mapping in time, so its tunnel must be closed."""

    key: PublicKey


class Subscriptions:
    """The subscriptions to all peers that have a tunnel, by data key."""

    def __init__(  # noqa: PLR0913  # one for each component
        self,
        context: Context,
        servers: Servers,
        lookups: Lookups,
        checks: Checks,
        *,
        records: RecordReader,
        known_peers: KnownPeers,
        bound: Bound,
        is_router: bool = False,
    ) -> None:
        """Start with the list of servers. ``is_router``: this host forwards, or is in a group."""
        self._context = context
        self._settings = context.settings
        self._timers = context.timers
        self._servers = servers
        self._lookups = lookups
        self._checks = checks
        self._records = records
        self._known_peers = known_peers
        self._bound = bound
        self._is_router = is_router
        self._by_key: dict[PublicKey, Subscription] = {}
        self._by_peer_id = dict[PeerId, Subscription]()  # without those whose ID is unknown
        self._orphan_checks = 0  # since a peer was last found without any subscription
        self.subscribe(0.0, None, servers.list)

    def start(self, now: float) -> None:
        """Start the checks, and the timer that tracks the age of cached access rights."""
        self._checks.start(now, self._by_peer_id.keys())
        self._timers.call_at(self._bound.next_check_at(now), self._update_bound, -NEVER)

    def subscribe(
        self,
        now: float,
        server: Server | None,
        mapping: Mapping,
        stamp: Stamp | None = None,
        *,
        is_up: bool = False,
    ) -> None:
        """Record the newest mapping of a peer in use, and schedule its next refresh.

        ``server`` sent the mapping in a reply or a notification; it is None if the mapping is from
        a previous run or the known peers. ``stamp`` is from the same message. ``is_up`` says that
        the peer has a session.
        """
        subscription = self._by_key.get(mapping.key)
        if stamp is not None and not stamp.describes(mapping):
            stamp = None
        # A tunnel ignores a message with an older Map-Version, and keeps the mapping that it had.
        is_taken = (
            bool(stamp) or not subscription or subscription.mapping.confirmed != mapping.confirmed
        )
        if subscription is None:
            confirmed_at = self._bound.confirmed_at
            confirm_by = min(mapping.expires, self._end_of_rights(mapping.key, confirmed_at))
            subscription = Subscription(mapping, confirmed_at, confirm_by)
            self._by_key[mapping.key] = subscription
            if mapping.grants is not None:
                subscription.tentative_since = now
        if is_up:
            self._update_known_peer(now, subscription, mapping)
        if subscription.mapping.grants != mapping.grants:
            # Two servers may disagree for the staleness limit, and the one that is behind may die.
            subscription.servers.clear()
            subscription.tentative_since = now
        self._unindex(subscription)
        if mapping.peer_id:
            self._by_peer_id[mapping.peer_id] = subscription
        subscription.is_as_stamped = bool(stamp and stamp.is_whole and stamp.mapping == mapping)
        if is_taken and mapping.confirmed is not None:
            subscription.stamp = stamp.value if stamp else NO_STAMP
            subscription.view = stamp.view if stamp else None
            subscription.on_current(now, mapping.expires)
        self._schedule(now, server, subscription, mapping)

    def _schedule(
        self, now: float, server: Server | None, subscription: Subscription, mapping: Mapping
    ) -> None:
        """Give a subscription its new mapping, and schedule the next refresh."""
        subscription.mapping = mapping
        if server is None or mapping.confirmed is None:
            delay_s = self._on_unconfirmed(subscription)
        else:
            is_new_server = server not in subscription.servers
            # Not ``now``, because the tunnel may have ignored the message.
            subscription.confirmed_at = mapping.confirmed
            subscription.confirm_by = self._end_of_rights(mapping.key, mapping.confirmed)
            self._on_confirmed(subscription, server)
            # A peer can cause notifications at will. They must not put off a refresh that is
            # needed, so only a subscription that has gained a server or is complete starts anew.
            is_complete = not self._needs_other_server(subscription)
            if (is_new_server or is_complete) and not subscription.is_outdated:
                subscription.asked.clear()
                self._timers.cancel(self._refresh, mapping.key)
            factor: int = 2 ** min(subscription.refresh_count, MAX_DOUBLINGS)
            second_s = SECOND_SERVER_MARGIN * self._settings.staleness_s * factor
            delay_s = NEVER if is_complete else second_s
        delay_s = max(delay_s, self._round_s())
        self._refresh_by(min(now + delay_s, mapping.expires, subscription.confirm_by), mapping.key)

    def unsubscribe(self, key: PublicKey) -> None:
        """Stop refreshing a peer's mapping. The next checks end the servers' subscriptions."""
        if subscription := self._by_key.pop(key, None):
            self._unindex(subscription)
        self._timers.cancel(self._refresh, key)

    def _unindex(self, subscription: Subscription) -> None:
        if self._by_peer_id.get(subscription.mapping.peer_id) is subscription:
            del self._by_peer_id[subscription.mapping.peer_id]

    def on_checked(self, now: float, checked: Checked) -> list[Mapping]:
        """Refresh the mappings that a check has found outdated, and return the current ones.

        The caller passes each of them to ``extend``, if its tunnel still has that very mapping.
        """
        self._lookups.on_authority(checked.asked_at)
        self._on_list_checked(now, checked)
        current = []
        outdated = []
        for peer_id, stamp in checked.stamps.items():
            subscription = self._by_peer_id.get(peer_id)
            if subscription is None:
                continue
            mapping = subscription.mapping
            if stamp:
                subscription.servers.add(checked.server)
            if mapping.confirmed is not None and mapping.confirmed > checked.asked_at:
                continue  # It may be newer than the answer.
            if not stamp or stamp != subscription.stamp:
                # The peer must not keep what it has lost by suppressing the replies about it.
                subscription.overdue_at = min(subscription.overdue_at, now)
                outdated.append(mapping.key)
            elif mapping.confirmed is None:
                continue  # It is being refreshed anyway.
            elif subscription.view != self._records.view_of(mapping):
                outdated.append(mapping.key)
            elif subscription.is_as_stamped:
                current.append(mapping)
        self.refresh(now, outdated)
        return current

    def _on_list_checked(self, now: float, checked: Checked) -> None:
        subscription = self._by_key[SERVER_LIST]
        subscription.servers.add(checked.server)
        if checked.servers_stamp != self._servers.list_stamp:
            self.refresh(now, [SERVER_LIST])
        elif checked.servers_stamp and subscription.mapping.confirmed is not None:
            self.extend(now, checked, subscription.mapping)

    def extend(
        self, now: float, checked: Checked, mapping: Mapping, *, is_up: bool = False
    ) -> Mapping:
        """Return a current mapping with the times of the check that has confirmed it."""
        assert mapping.confirmed is not None
        gained_s = max(0.0, checked.asked_at - mapping.confirmed)
        extended = replace(
            mapping, confirmed=mapping.confirmed + gained_s, expires=mapping.expires + gained_s
        )
        subscription = self._by_key[mapping.key]
        if is_up and now >= subscription.cached_at + self._settings.unconfirmed_s / CACHE_RENEWALS:
            self._update_known_peer(now, subscription, extended)
        subscription.on_current(now, extended.expires)
        self._schedule(now, checked.server, subscription, extended)
        return extended

    def count_peers(self, server_count: int) -> int:
        """Return the number of peers with subscriptions at exactly this many map servers."""
        return sum(
            key != SERVER_LIST and len(subscription.servers) == server_count
            for key, subscription in self._by_key.items()
        )

    def on_notify(self, now: float, server: Server, records: tuple[Record, ...]) -> bool:
        """Apply a notification if it is the list of map servers, and return whether it is."""
        mapping = self._servers.listed(now, records)
        if mapping is not None:
            self.subscribe(now, server, mapping)
        return mapping is not None

    def on_servers_changed(self, now: float, lost: Server | None = None) -> None:
        """Refresh the mappings that are in doubt, after a server came up or was ``lost``.

        If a peer has no subscription left, one check renews them all.
        """
        rng = self._context.rng
        has_orphan = False
        for key, subscription in self._by_key.items():
            if lost is not None:
                subscription.servers.discard(lost)
            if self._is_in_doubt(now, subscription):
                self._refresh_by(now + max(SPREAD_S, self._round_s()) * rng.random(), key)
            elif key != SERVER_LIST and not subscription.servers:
                has_orphan = True
        if has_orphan and (self._orphan_checks or not self._timers.is_set(self._check_orphans)):
            self._orphan_checks = 0
            self._timers.call_at(now + SPREAD_S * rng.random(), self._check_orphans)

    def _check_orphans(self, now: float) -> None:
        """Check at the servers round robin, with backoff, while a peer has no subscription.

        Servers that have just returned may be overloaded, or lose their lease again.
        """
        servers = self._servers.responsive(now)
        if not servers or all(each.servers for each in self._by_peer_id.values()):
            return
        self._checks.ensure(now, servers[self._orphan_checks % len(servers)])
        wait_s = backoff(SPREAD_S, NEVER, self._orphan_checks, self._context.rng)
        self._orphan_checks += 1
        if self._orphan_checks < ORPHAN_CHECKS:
            self._timers.call_at(now + wait_s, self._check_orphans)

    def on_server_returned(self, now: float, returned: ServerReturned) -> None:
        """Check at a server that can be reached again, or for the first time."""
        # The answer to a check may have shown the return, so the events that follow it come first.
        at = now + FIRST_CHECK_S * returned.is_new
        self._timers.call_at(at, self._check_if_lacking, returned.server)

    def _check_if_lacking(self, now: float, server: Server) -> None:
        is_lacking = any(server not in each.servers for each in self._by_key.values())
        if is_lacking or server.rtt is None:
            self._checks.ensure(now, server)

    def on_move(self, now: float) -> None:
        """Check at all servers after our own address has changed, in case a peer's has too."""
        if self._by_peer_id:
            self._timers.call_at(now + MOVE_DELAY_S, self._checks.check_all)

    def refresh(self, now: float, keys: Iterable[PublicKey]) -> None:
        """Look these peers up again, rate-limited, because their mappings are outdated."""
        for position, key in enumerate(filter(self._by_key.__contains__, keys)):
            subscription = self._by_key[key]
            subscription.is_outdated = True
            self._refresh_by(now + position / self._settings.refreshes_per_s, key)

    def _update_known_peer(self, now: float, subscription: Subscription, mapping: Mapping) -> None:
        # Adding a known peer copies the list, and a peer can cause hundreds of notifications a
        # second. So an unchanged mapping is stored only now and then.
        previous = subscription.mapping
        if (
            previous.confirmed is None
            or previous.endpoints != mapping.endpoints
            or previous.prefixes != mapping.prefixes
            or previous.name != mapping.name
            or previous.certified != mapping.certified
            or now >= subscription.cached_at + CACHE_INTERVAL_S
        ):
            subscription.cached_at = now
            self._known_peers.add(mapping)

    def _on_unconfirmed(self, subscription: Subscription) -> float:
        """Count a non-authoritative mapping, and return the delay until the next refresh."""
        retries = subscription.unconfirmed_count
        subscription.unconfirmed_count += 1
        if retries == 0:
            return 0.0
        return backoff(UNCONFIRMED_RETRY_S, RETRY_S, retries - 1, self._context.rng)

    def _on_confirmed(self, subscription: Subscription, server: Server) -> None:
        """Record a server's subscription, which may also confirm tentative grants."""
        subscription.unconfirmed_count = 0
        subscription.servers.add(server)
        if subscription.confirmed_at >= subscription.tentative_since + self._settings.staleness_s:
            subscription.tentative_since = NEVER

    def _needs_other_server(self, subscription: Subscription) -> bool:
        """Return whether a confirmed mapping cannot wait for the check at another server."""
        if subscription.is_tentative:
            return True
        mapping = subscription.mapping
        is_urgent = mapping.key != SERVER_LIST and (self._is_router or _is_router(mapping))
        return is_urgent and len(subscription.servers) < ROUTER_SERVERS

    def _is_in_doubt(self, now: float, subscription: Subscription) -> bool:
        """Return whether a mapping waits for a refresh."""
        return subscription.is_stale(now) or self._needs_other_server(subscription)

    def _end_of_rights(self, key: PublicKey, confirmed_at: float) -> float:
        """Return the time at which a mapping reaches the maximum age without a quorum, or NEVER."""
        return NEVER if key == SERVER_LIST else confirmed_at + self._bound.max_age_s

    def _update_bound(self, now: float, former_answer_at: float) -> None:
        """Periodically record when a quorum last confirmed the access rights of all peers.

        That is the time of the oldest mapping. It advances only after a new authoritative answer.
        Otherwise, in an outage, the oldest mapping would expire and leave the table, and the next
        oldest would set the time. The bound would then count as fresh, and the agent would accept
        the expired peer again from a server without a quorum.
        """
        answer_at = self._lookups.authoritative_at
        if answer_at > former_answer_at:
            times = (each.confirmed_at for key, each in self._by_key.items() if key != SERVER_LIST)
            self._bound.confirm(min([answer_at, *times]))
        self._bound.save_and_report(now)
        self._timers.call_at(self._bound.next_check_at(now), self._update_bound, answer_at)

    def _round_s(self) -> float:
        """Return the time that a refresh of all peers takes at the permitted rate."""
        peer_count = len(self._by_key) - 1  # One entry is the list of servers.
        return peer_count / self._settings.refreshes_per_s

    def _refresh_by(self, at: float, key: PublicKey) -> None:
        """Schedule a refresh, unless an earlier one is scheduled."""
        if at < self._timers.when(self._refresh, key):
            self._timers.call_at(at, self._refresh, key)

    def _refresh(self, now: float, key: PublicKey) -> None:
        subscription = self._by_key[key]
        if subscription.trial_began_at + RETRY_S <= now:
            self._end_trial(now, subscription)
        if subscription.confirm_by <= now or subscription.failed_trials >= MAX_FAILED_TRIALS:
            self._context.counters["peer_unconfirmed_removed"] += 1
            self._known_peers.remove_key(key)
            self._context.events.append(MappingExpired(key))
            return
        mapping = subscription.mapping
        is_overdue = key != SERVER_LIST and subscription.overdue_at <= now
        if is_overdue and not self._lookups.is_full():
            subscription.trial_began_at = min(subscription.trial_began_at, now)
        candidates = self._candidates(now, subscription)
        if candidates:
            # The least recently asked server is next, because one may be non-authoritative for a
            # long time.
            server = min(candidates, key=lambda candidate: subscription.asked.get(candidate, 0))
            if self._lookups.start_refresh(now, _prefix_to_refresh(now, mapping), server):
                self._context.counters["mapping_refreshed"] += 1
                subscription.asked[server] = subscription.refresh_count + 1
        is_waiting = candidates or subscription.is_outdated or mapping.expires <= now
        next_at = now + RETRY_S if is_waiting else mapping.expires
        self._refresh_by(min(next_at, subscription.confirm_by), key)

    def _end_trial(self, now: float, subscription: Subscription) -> None:
        """End a period in which a mapping stayed unconfirmed; count a failure if a quorum was up.

        A few failures in a row end the mapping.
        """
        if self._lookups.authoritative_at > subscription.trial_began_at:
            subscription.failed_trials += 1
        else:
            subscription.failed_trials = 0
        subscription.trial_began_at = NEVER
        if not self._timers.is_set(self._probe_authority):
            self._timers.call_at(now + RETRY_S / 2, self._probe_authority)

    def _probe_authority(self, now: float) -> None:
        """Test for a quorum by a lookup of the server list: an idle host may send no other.

        An unresponsive server is asked too, as suppressed answers make all of them look so.
        """
        prefix = _prefix_to_refresh(now, self._servers.list)
        self._lookups.start_refresh(now, prefix, self._servers.order(now)[0])

    def _candidates(self, now: float, subscription: Subscription) -> list[Server]:
        """Return the servers at which a mapping should be looked up again, the best first."""
        servers = self._servers.responsive(now)
        if subscription.is_stale(now):
            return servers  # Any of them may confirm the mapping.
        others = [server for server in servers if server not in subscription.servers]
        if subscription.is_tentative:
            return others or servers
        return others if self._needs_other_server(subscription) else []


def _is_router(mapping: Mapping) -> bool:
    """Return whether a peer has more than a host's addresses: a network, or those of a group."""
    versions = {prefix.version for prefix in mapping.prefixes}
    has_network = any(prefix.prefixlen < prefix.max_prefixlen for prefix in mapping.prefixes)
    return mapping.is_exit or has_network or len(versions) < len(mapping.prefixes)


def _prefix_to_refresh(now: float, mapping: Mapping) -> IPNetwork:
    """Return one of a peer's prefixes to look up, round robin, as the peer may have lost some."""
    prefixes = list(mapping.prefixes)
    return prefixes[int(now / RETRY_S) % len(prefixes)]
