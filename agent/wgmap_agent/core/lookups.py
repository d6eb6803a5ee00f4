"""Lookups of mappings at the map servers: hedged, repeated, answered from memory at need.

One rule: the preferred server is asked; after two of its round trips the others are, and after
that all of them at growing intervals. The first reply of a server in touch with the quorum counts;
another one only for want of a better. So a server that just died costs milliseconds.
"""

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, MapNotify, MapReply, MapRequest, Record, RequestRecord
from wgmap.lisp.sync_token import TRACED, UNKNOWN, Report, SyncToken
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.packet import is_within
from wgmap_agent.core.records import Reading, Records, is_confirmed
from wgmap_agent.core.schedule import NEVER, Recent, backoff
from wgmap_agent.core.servers import SELDOM_S, SERVER_LIST, Listener, Server, Servers
from wgmap_agent.core.types import Common, Mapping, Refusal

CONTACT, DOUBT, REFRESH = 0b11, 0b10, 0  # the first bits of a nonce, which say why
HEDGE_MAX_S = 0.5  # what is known of a round trip may be wrong
MAX_DOUBLINGS = 5  # of the wait until a second server is asked again
KNOWN_S = 1.5  # then known peers answer, although some server may still do so


@dataclass(slots=True)
class Lookup:
    """A lookup, and its answer when it is over."""

    prefix: IPNetwork
    nonce: int
    started: float
    tries: int = 0
    asked: dict[Server, float] = field(default_factory=dict)  # when first
    answered: set[Server] = field(default_factory=set)
    records: tuple[Record, ...] = ()  # the best by now
    server: Server | None = None  # ... which gave them, and notifies us of changes from now on
    reading: Reading = field(default_factory=Reading)  # without a mapping it may say why
    expired: PublicKey | None = None  # of a peer that no server has confirmed for too long


@dataclass(slots=True)
class Subscription:
    """A mapping in use, and the servers that notify us of its changes."""

    mapping: Mapping
    servers: tuple[Server, ...] = ()
    until: float = NEVER  # it is withdrawn then, for no server in touch with the quorum knows it
    remembered_at: float = -NEVER
    tries: int = 0  # records without authority, since the last one with it
    refreshes: int = 0  # since the last one that added a server


@dataclass(slots=True)
class Trace:
    """What one server makes of an operator's lookup, filled in as it comes."""

    name: str
    asked_at: float
    records: tuple[Record, ...] = ()
    answered_s: float | None = None
    authoritative: bool | None = None
    index: int | None = None  # of the log, at its answer
    notified_s: float | None = None  # the peer, since the lookup came
    acknowledged_s: float | None = None


class Lookups:
    """The lookups that are out, one for a prefix."""

    def __init__(self, common: Common, servers: Servers, records: Records) -> None:
        self._common, self._servers, self._records = common, servers, records
        self._settings, self._counters = common.settings, common.counters
        self._saved = common.saved
        self._heads: dict[tuple[int, bool], bytes] = {}  # of requests: all of a kind begin alike
        self.out: dict[IPNetwork, Lookup] = {}
        self._by_nonce: dict[int, Lookup] = {}
        self._spent = self._spent_at = 0.0  # of a token bucket
        self._due = common.due
        self._subscriptions: dict[PublicKey, Subscription] = {}
        servers.changed = self._changed
        self.subscribe(0.0, None, servers.list)
        self._refused = Recent[IPAddress, Refusal](4096)
        self.refusal = self._refused.get  # the ICMP error for an address, known without a lookup
        self._traces = Recent[int, dict[Server, Trace]](8)  # by nonce
        self.over: Listener = lambda *_: None  # called when a lookup ends

    def ask(self, now: float, prefix: IPNetwork, nonce: int, *, again: bool = False) -> bool:
        """Look a prefix up; False: a lookup is in progress already, or too many are."""
        known = self.out.get(prefix)
        if known is not None and known.nonce >> 62 >= nonce >> 62:
            return False  # only one with a better reason replaces it
        most = self._settings.max_lookups
        if known is None and (len(self.out) >= most or not self._spend(now, nonce, most)):
            self._counters["lookup_limit_reached"] += 1
            return False
        first, *others = self._servers.order(now)  # who answered last time may not reach the peer
        self._begin(now, prefix, nonce, first, *(others if again else ()))
        return True

    def _spend(self, now: float, nonce: int, most: int) -> bool:
        """Pace what local packets cause: ``most`` requests at once, then ``lookups_per_s``."""
        if nonce >> 62 != CONTACT:
            return True
        spent = max(0.0, self._spent - (now - self._spent_at) * self._settings.lookups_per_s)
        if spent > most - 1:
            return False
        self._spent, self._spent_at = spent + 1, now
        return True

    def answered(self, now: float, server: Server, reply: MapReply) -> None:
        """Take in a Map-Reply."""
        if trace := self._traces.get(reply.nonce, {}).get(server):
            trace.answered_s, trace.records = now - trace.asked_at, reply.records
            trace.authoritative = self._counts(trace.asked_at, now, reply.records)
            return
        lookup = self._by_nonce.get(reply.nonce)
        if lookup is None or not reply.records:
            self._counters["reply_unsolicited"] += 1
            return
        lookup.answered.add(server)
        is_sure = self._counts(lookup.asked.get(server, now), now, reply.records)
        if is_sure or not lookup.records or any(one.locators for one in reply.records):
            poor = (replace(one, authoritative=False) for one in reply.records)
            lookup.records = reply.records if is_sure else tuple(poor)
            lookup.server = server
        servers = [] if is_sure else self._servers.responsive(now)
        if lookup.answered.issuperset(servers):
            self._settle(now, lookup)
        else:
            self._send(now, lookup, [one for one in servers if one not in lookup.asked])
            self._due.set((self._continue, lookup.prefix), now + self._settings.request_s)

    def _counts(self, asked: float, now: float, records: tuple[Record, ...]) -> bool:
        """Say whether a reply is authoritative: a server may have been paused before it left."""
        return now - asked <= self._settings.staleness_s and is_confirmed(records)

    def _begin(self, now: float, prefix: IPNetwork, nonce: int, *servers: Server) -> None:
        self.end(prefix)
        self._counters["lookup_sent"] += 1
        lookup = self.out[prefix] = self._by_nonce[nonce] = Lookup(prefix, nonce, now)
        # The first lookup of all measures every server.
        is_measured = servers[0].rtt is not None
        self._send(now, lookup, servers if is_measured else self._servers.order(now))

    def _continue(self, now: float, prefix: IPNetwork) -> None:
        """Do what is next in a lookup without a reply that counts."""
        lookup = self.out[prefix]
        took = now - lookup.started
        if lookup.records or took >= self._settings.give_up_s:
            self._counters["lookup_timed_out"] += not lookup.records
            self._settle(now, lookup)
            return
        is_alone = took >= KNOWN_S or self._common.is_alone
        eid, why = prefix.network_address, lookup.nonce >> 62
        known = self.known(now, eid) if is_alone and why == CONTACT else []
        if known:
            self._counters["lookup_cache_hits"] += 1
            self.end(prefix)
            lengths = [max(its.prefixlen for its in one.prefixes if eid in its) for one in known]
            lookup.reading.mappings.append(known[lengths.index(max(lengths))])
            self.over(now, lookup)
            return
        lookup.tries += 1
        everybody = self._servers.order(now)
        servers = [one for one in everybody if one not in lookup.asked]
        # A repeat can wait for its next turn; a first packet can't, so half is left for those.
        if not servers and self._spend(now, lookup.nonce, self._settings.max_lookups // 2):
            servers = [*everybody]
        self._counters["lookup_hedged" if lookup.tries == 1 else "lookup_retried"] += bool(servers)
        self._send(now, lookup, servers)

    def _send(self, now: float, lookup: Lookup, servers: Iterable[Server]) -> None:
        """Ask these servers, and the others when they had time to answer."""
        datagram = self._request(lookup.prefix, lookup.nonce)
        for server in servers:
            lookup.asked.setdefault(server, now)
            self._servers.ask(now, server, datagram, lookup.nonce)
        first, settings = next(iter(lookup.asked)), self._settings
        # With the refresh bit the server asks the leader first.
        rtts = settings.hedge_rtts * (2 if lookup.nonce >> 62 == DOUBT else 1)
        wait = min(HEDGE_MAX_S, max(settings.hedge_min_s, rtts * (first.rtt or 0.0)))
        if len(lookup.asked) >= len(self._servers.all):
            first_s = max(settings.request_s, wait)
            wait = backoff(first_s, 20 * settings.request_s, lookup.tries, self._common.rng)
        self._due.set((self._continue, lookup.prefix), now + wait)

    def _request(self, prefix: IPNetwork, nonce: int) -> bytes:
        """Write a Map-Request: but for the nonce and the EID it was written before."""
        who, token = self._common.identity, SyncToken(UNKNOWN, 0)  # filled in for each server
        record = RequestRecord(Eid(prefix, who.instance))
        end = codec.encode_request_record(record) + token.encode()
        kind = prefix.version, nonce >> 62 == DOUBT
        if kind not in self._heads:
            own = [one for one in who.prefixes if one.version == prefix.version]
            sources = [Eid(host_prefix(one[one.num_addresses > 2]), who.instance) for one in own]
            rlocs, source = (who.control_address,), sources[-1] if own else None
            request = MapRequest(0, rlocs, (record,), source, smr_invoked=kind[1], xtr=token.xtr())
            self._heads[kind] = codec.encode(request).removesuffix(end)
        head = self._heads[kind]
        return head[:4] + nonce.to_bytes(8) + head[12:] + end

    def _settle(self, now: float, lookup: Lookup) -> None:
        """End a lookup with the best records that came."""
        prefix, records = lookup.prefix, lookup.records
        self.end(prefix)
        if lookup.server is not None and self.listed(now, lookup.server, records):
            return
        reading = lookup.reading = self._records.read(now, records)
        if not is_confirmed(records):
            until = now + self._settings.unconfirmed_s
            reading.mappings = [replace(one, expires=until) for one in reading.mappings]
        if not reading.mappings and reading.refusal is not None:
            eid, until = prefix.network_address, now + self._settings.negative_s
            self._refused[eid] = reading.refusal
            self._due.set((lambda _: self._refused.pop(eid, None),), until)
        if is_confirmed(records) and not reading.mappings:
            self._saved.peers = self._others({prefix})
        self.over(now, lookup)

    def end(self, prefix: IPNetwork) -> None:
        """End a lookup: what comes of it counts no more."""
        self._due.set((self._continue, prefix), NEVER)
        if lookup := self.out.pop(prefix, None):
            del self._by_nonce[lookup.nonce]

    # A server notifies those who looked a mapping up, until its TTL is over or it restarts. One
    # rule covers all cases: what fewer than two servers notify us of is looked up at another one,
    # so that any of them may die just before a change.

    def subscribe(
        self, now: float, server: Server | None, mapping: Mapping, *, is_up: bool = False
    ) -> None:
        """Note a server's record of a peer in use, by reply or notification; None: known peer."""
        new = Subscription(mapping, until=mapping.expires)
        one = self._subscriptions.setdefault(mapping.key, new)
        old = one.mapping
        one.mapping = mapping
        is_changed = (old.endpoints, old.prefixes) != (mapping.endpoints, mapping.prefixes)
        # Its mapping may be confirmed only now. Remembering goes through all known peers, and a
        # peer can cause hundreds of notifications a second.
        if is_up and (is_changed or old.confirmed is None or now >= one.remembered_at + SELDOM_S):
            one.remembered_at = now
            self.remember(mapping)
        is_progress = False
        if mapping.confirmed is None or server is None:
            wait = backoff(1.0, SELDOM_S, one.tries - 1, self._common.rng) if one.tries else 0.0
            one.tries += 1
        else:
            one.tries, one.until = 0, NEVER
            is_progress = server not in one.servers or len(one.servers) >= 2
            if is_progress:
                one.refreshes = 0
            one.servers = tuple({*one.servers, server})
            # A second server may lag behind the first one by the staleness limit.
            wait = 1.25 * self._settings.staleness_s * 2 ** min(one.refreshes, MAX_DOUBLINGS)
            wait = wait if len(one.servers) < 2 else NEVER
        at = min(now + max(wait, self._all_s()), mapping.expires, one.until)
        refresh = self._refresh, mapping.key
        if is_progress or refresh not in self._due:
            self._due.set(refresh, at)
        else:  # a peer can cause notifications at will, so they must not put a refresh off
            self._due.hasten(refresh, at)

    def unsubscribe(self, key: PublicKey) -> None:
        """Forget a peer that is no longer in use."""
        self._subscriptions.pop(key, None)
        self._due.set((self._refresh, key), NEVER)

    def listed(self, now: float, server: Server, records: tuple[Record, ...]) -> bool:
        """Take in the list of servers; False: the records are about something else."""
        mapping = self._servers.listed(now, records)
        if mapping is not None:
            self.subscribe(now, server, mapping)
        return mapping is not None

    def notified_by(self, servers: int) -> int:
        """Count the peers that so many servers notify us of."""
        peers = (one for key, one in self._subscriptions.items() if key != SERVER_LIST)
        return sum(len(one.servers) == servers for one in peers)

    def _all_s(self) -> float:
        """Return how long it takes to look all peers up: lookups are spread over that time."""
        return (len(self._subscriptions) - 1) / self._settings.budget_per_s  # one is the list

    def _changed(self, now: float, lost: Server | None = None) -> None:
        """Have looked up soon what fewer than two servers notify us of; ``lost`` does no more."""
        for key, one in self._subscriptions.items():
            one.servers = tuple({*one.servers} - {lost})
            if len(one.servers) < 2:
                # Others have lost it as well: what another server notifies us of has time.
                spread = max(self._all_s(), 20.0 if lost and one.servers else 5.0)
                self._due.set((self._refresh, key), now + spread * self._common.rng.random())

    def _refresh(self, now: float, key: PublicKey) -> None:
        one, again = self._subscriptions[key], now + SELDOM_S
        turn = int(now / SELDOM_S) % len(one.mapping.prefixes)  # the peer may have lost one
        prefix = [*one.mapping.prefixes][turn]
        if one.until <= now:
            self._counters["peer_unconfirmed_removed"] += 1
            self._saved.peers = self._others({key})
            self.over(now, Lookup(prefix, REFRESH, now, expired=key))
            return
        if one.mapping.expires <= now:
            one.servers = ()
        servers = self._servers.responsive(now)
        if one.mapping.confirmed is not None:  # otherwise any server may confirm it
            is_enough = len(one.servers) >= 2
            servers = [] if is_enough else [other for other in servers if other not in one.servers]
        if servers:
            if prefix not in self.out and len(self.out) < self._settings.max_lookups:  # else later
                self._counters["mapping_refreshed"] += 1
                # Servers take turns, because one may answer without authority for a long time.
                server = servers[one.refreshes % len(servers)]
                one.refreshes += 1
                self._begin(now, prefix, self._common.rng.getrandbits(62), server)
        elif one.mapping.expires > now:
            again = one.mapping.expires
        self._due.set((self._refresh, key), min(again, one.until))

    def remember(self, mapping: Mapping) -> None:
        """Keep the mapping of a peer that was reached, for a time when no server answers."""
        if mapping.confirmed is not None:
            expires = self._common.epoch + mapping.confirmed + self._settings.unconfirmed_s
            prefixes = dict.fromkeys(mapping.prefixes, 0)  # whatever a server says is newer
            new = replace(mapping, prefixes=prefixes, expires=expires, confirmed=None)
            others = self._others({mapping.peer_id, mapping.key, *prefixes} - {0})
            self._saved.peers = (new, *others)[: self._settings.known_peers]

    def ended(self, reading: Reading) -> None:
        """Forget the peers that a message says are revoked or gone."""
        withdrawn = {withdrawal.peer_id for withdrawal in reading.withdrawals}
        self._saved.peers = self._others(reading.revoked | withdrawn)

    def changed(self, mapping: Mapping) -> None:
        """Forget a known peer if it has lost one of its prefixes, according to a new mapping."""
        for known in self._saved.peers:
            if known.peer_id == mapping.peer_id and known.prefixes.keys() - mapping.prefixes:
                self._saved.peers = self._others({known.key})

    def _others(self, names: AbstractSet[object]) -> tuple[Mapping, ...]:
        """Return the known peers that have none of these peer IDs, keys and prefixes."""
        peers = self._saved.peers
        return tuple(
            peer for peer in peers if names.isdisjoint((peer.peer_id, peer.key, *peer.prefixes))
        )

    def known(self, now: float, eid: IPAddress | None = None) -> list[Mapping]:
        """Return the peers that were reached lately, or those that have an overlay address."""
        epoch = self._common.epoch
        return [
            replace(one, expires=one.expires - epoch)
            for one in self._saved.peers
            if now < one.expires - epoch and (eid is None or is_within(eid, one.prefixes))
        ]

    def trace(self, now: float, eid: IPAddress, nonce: int) -> tuple[Trace, ...]:
        """Ask every server for an overlay address, and what became of the lookup."""
        traces = {one: Trace(one.info.name, now) for one in self._servers.order(now)}
        self._traces[nonce] = traces
        for server in traces:
            self._servers.send(server, self._request(host_prefix(eid), nonce), since=TRACED)
        return tuple(traces.values())

    def reported(self, server: Server, notify: MapNotify) -> None:
        """Take in a Map-Notify, which may say what became of a traced lookup."""
        trace = self._traces.get(notify.nonce, {}).get(server)
        if trace and notify.xtr and (report := Report.of(notify.xtr)):
            trace.index, trace.notified_s = report.index, report.notified
            trace.acknowledged_s = report.acknowledged
