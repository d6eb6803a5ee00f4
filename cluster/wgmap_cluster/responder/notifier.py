"""Decides which agents are notified of which peers.

Four things are due for an agent: a peer that looked it up, a change of a peer that it looked up,
each revocation, and the start of this responder. The first is sent in the same turn as the answer
to the lookup. The others go to one agent after another, some in each turn: no lookup waits until
thousands are notified.

A revocation goes to the subscribers of its peer before anything else, because they may have a
tunnel to it. A round to all other agents of the instance follows; one round runs at a time.
"""

import random
from collections import Counter, OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice

from wgmap.addresses import host_prefix, prefix_from_bytes
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import LISP_PORT, NOTIFIES, Eid, MapRequest, RequestRecord
from wgmap.lisp.sync_token import NOTHING_HELD
from wgmap_cluster.rate_limit import RateLimiter
from wgmap_cluster.responder.actions import Action, Send
from wgmap_cluster.responder.answers import SERVERS_TTL_MINUTES, UNKNOWN_TTL_MINUTES
from wgmap_cluster.responder.follower import SERVER_SET, Effects, Follower
from wgmap_cluster.responder.limits import Budget, Settings, notification_price
from wgmap_cluster.responder.outbox import REVOCATIONS, Outboxes
from wgmap_cluster.responder.subscriptions import Subscriptions
from wgmap_cluster.responder.tables import Tables, address_of
from wgmap_cluster.state.rows import Mapping, Peer, Place, Revocation
from wgmap_cluster.stream.messages import Contact, ContactsReply, PeerQuery

# Agents are told of this responder's start in batches. Each of them repeats its lookups, so it is
# 2,000 a second, and 100,000 agents take 50 s.
ANNOUNCEMENTS = 20
ANNOUNCE_EVERY_S = 0.01
MAX_SOLICITS = 8  # mappings of one subject that a plain client is asked to look up
MAX_CONTACTS = 500  # in one answer to an operator


@dataclass(slots=True)
class PendingChange:
    """What agents are notified of in a subject's turn, however often it changes until then."""

    withdrawn: deque[Mapping] = field(default_factory=lambda: deque(maxlen=MAX_SOLICITS))
    at: float = 0.0  # not before


@dataclass(slots=True)
class Round:
    """Revocations that all agents of some instances have yet to be notified of."""

    known: int  # the last revocation before these
    instances: set[int] = field(default_factory=set)
    notified: Collection[int] = ()  # the agents that got the newest one as its subscribers
    agents: Iterator[int] | None = None  # that are left; None: the round has not begun


class Notifier:
    """The subscriptions of all agents, and what they are notified of."""

    def __init__(
        self,
        follower: Follower,
        settings: Settings,
        rng: random.Random,
        counters: Counter[str],
        budget: Budget,
    ) -> None:
        self._follower = follower
        self._address = settings.address
        self._rng = rng
        self._counters = counters
        self._per_pair = RateLimiter(*settings.per_pair)
        self._to_each = RateLimiter(*settings.to_each)
        self._changes_of_each = RateLimiter(*settings.changes_of_each)
        self._per_turn = settings.notifications_per_turn
        self._budget = budget
        self.outboxes = Outboxes(follower, rng, counters, budget)
        self._subscriptions = Subscriptions(most_each=1 << 17, most=1 << 20, per_agent=1 << 17)
        self._missed = Subscriptions(most_each=64, most=4096)  # to addresses without a mapping
        self._missed_by_each = RateLimiter(1.0, 64)
        self._changes: dict[int, PendingChange] = {}  # by subject, until its turn comes
        # Those whose turn has come, with the agents that are left.
        self._current: OrderedDict[int, tuple[PendingChange, Iterator[int]]] = OrderedDict()
        # Subscribers of revoked peers, each with the last revocation before those that it is sent.
        self._revoked_subscribers = deque[tuple[int, int]]()
        self._rounds = deque[Round]()  # the running one, and at most one that waits
        self._unannounced = deque[int]()  # agents that may not know that this responder is new
        self._announce_at = 0.0

    @property
    def _tables(self) -> Tables:
        return self._follower.tables

    # ----------------------------------------------------------------------------- lookups

    def looked_up(
        self, requester: Peer, owner: int, ttl_minutes: int, nonce: int, now: float
    ) -> list[Action]:
        """Note that a peer looked another one up, and notify that one if the lookup asks for it.

        ``nonce``: of the Map-Request. It says so, and the notification has it.
        """
        if requester.number == owner:
            return []
        self._subscriptions.add(owner, requester.number, now, now + 60 * ttl_minutes)
        if not (nonce & NOTIFIES and self._tables.mappings_of(requester.number)):
            return []
        destination = self._tables.peers.get(owner)
        if destination is None or not self._tables.takes_keys(destination):
            return []
        price = notification_price(len(self._follower.answers.of_peer(requester.number).records))
        is_in_debt = self._budget.notifications.debt_s(requester.number, now) > 0
        if is_in_debt or not self._per_pair.allows((requester.number, owner), now, price):
            self._counters["notification.rate_limited.requester"] += 1
            return []
        if not self._to_each.allows(owner, now):
            self._counters["notification.rate_limited.destination"] += 1
            return []
        self._subscribe(requester.number, owner, now)
        due = self.outboxes.due(owner, requester.number)
        due.nonce, due.asked = nonce, now if due.asked is None else due.asked
        return self.outboxes.send(due, now)

    def missed(self, agent: int, host: Place, now: float) -> None:
        """Note that an agent looked up a host that has no mapping."""
        if self._missed_by_each.allows(agent, now):  # no agent takes all the room
            self._missed.add(_number(*host), agent, now, now + 60 * UNKNOWN_TTL_MINUTES)

    def asked_for_servers(self, agent: int, now: float) -> None:
        """Note that an agent looked the map servers up."""
        self._subscriptions.add(SERVER_SET, agent, now, now + 60 * SERVERS_TTL_MINUTES)

    # ----------------------------------------------------------------------------- changes

    def subjects(self) -> list[int]:
        """Return all that some agent is notified of: the servers in any case."""
        return [SERVER_SET, *self._subscriptions.subjects()]

    def changed(self, effects: Effects, now: float) -> list[Action]:
        """Notify the agents that a batch of changes concerns."""
        for peer in effects.gone:
            self.outboxes.forget(peer)
        if effects.revoked:
            self._revoked(list(effects.revoked.values()), now)
        for subject in effects.touched:
            self._changes.setdefault(subject, PendingChange())
        for mapping in effects.withdrawn:
            self._changes[mapping.peer].withdrawn.append(mapping)
        for mapping in effects.appeared:
            until = now + 60 * mapping.ttl_minutes
            for agent in self._missed_in(mapping.key, now) - {mapping.peer}:
                self._subscriptions.add(mapping.peer, agent, now, until)
        return self._spread(now, self._per_turn)

    def _revoked(self, rows: list[Revocation], now: float) -> None:
        """Queue revocations for the subscribers of their peers, and for the next round."""
        numbers = reversed(self._tables.revocations)
        known = next((number for number in numbers if number < rows[0].number), 0)
        subscribers = {agent for row in rows for agent in self._subscriptions.of(row.peer, now)}
        self._revoked_subscribers.extend((agent, known) for agent in subscribers)
        if not self._rounds or self._rounds[-1].agents is not None:
            self._rounds.append(Round(known))
        waiting = self._rounds[-1]
        waiting.instances.update(row.instance for row in rows)
        waiting.notified = subscribers

    def announce(self) -> None:
        """Begin to tell all registered agents that this responder has none of their subscriptions.

        Otherwise an idle agent would find out with its next registration, up to five minutes later.
        """
        self._unannounced = deque(self._tables.held)

    def _missed_in(self, place: Place, now: float) -> set[int]:
        """Return the agents that looked up a host in a prefix when it had no mapping."""
        instance, prefix = place
        first, size = _number(instance, prefix), 1 << 8 * len(prefix[1:]) - prefix[0]
        if size == 1:  # as most are: no need to check all hosts
            return set(self._missed.of(first, now))
        missed = [one for one in self._missed.subjects() if first <= one < first + size]
        return {agent for one in missed for agent in self._missed.of(one, now)}

    def _spread(self, now: float, budget: int) -> list[Action]:
        """Notify so many agents: of revocations first, and then of changes."""
        for subject in [one for one, change in self._changes.items() if change.at <= now]:
            if subject not in self._current:
                self._begin(subject, self._changes.pop(subject), now)
        actions: list[Action] = []
        for _ in range(budget):
            if self._revoked_subscribers:
                actions += self._send_token(*self._revoked_subscribers.popleft(), now)
            elif self._rounds:
                actions += self._continue_round(self._rounds[0], now)
            elif self._current:
                actions += self._continue_change(now)
            else:
                break
        return actions

    def _continue_round(self, current: Round, now: float) -> list[Action]:
        """Notify the next agent of the running round, if the round concerns it."""
        if current.agents is None:
            current.agents = iter(list(self._tables.held))
        agent = next(current.agents, None)
        if agent is None:
            self._rounds.popleft()
            return []
        peer = self._tables.peers.get(agent)
        if peer is None or peer.instance not in current.instances or agent in current.notified:
            return []
        return self._send_token(agent, current.known, now)

    def _continue_change(self, now: float) -> list[Action]:
        """Notify the next subscriber of the subject whose turn it is."""
        subject, (change, agents) = next(iter(self._current.items()))
        agent = next(agents, None)
        if agent is None:
            del self._current[subject]
            return []
        self._current.move_to_end(subject)
        return self._notify(agent, subject, change, now)

    def _begin(self, subject: int, change: PendingChange, now: float) -> None:
        """Begin to notify the subscribers of a subject; later if it changes too often."""
        subscribers = self._subscriptions.of(subject, now)
        if not subscribers:
            return
        debt_s = self._budget.fan_out.debt_s(subject, now)
        if not debt_s and self._changes_of_each.allows(subject, now):
            self._current[subject] = change, iter(subscribers)
        else:
            self._counters["notification.coalesced"] += 1
            change.at = now + debt_s + self._changes_of_each.every
            self._changes[subject] = change

    def _notify(self, agent: int, subject: int, change: PendingChange, now: float) -> list[Action]:
        peer = self._tables.peers.get(agent)
        if peer is None or peer.revoked or agent == subject:
            return []
        if not self._tables.takes_keys(peer):
            # A mapping that is gone is asked for in vain, and so dropped.
            changed = chain(change.withdrawn, self._tables.mappings_of(subject))
            return self._solicit(peer, changed)
        if subject in self._tables.peers and self._tables.peers[subject].revoked:
            return []  # the revocation says it all
        self._subscribe(subject, agent, now)
        due = self.outboxes.due(agent, subject)
        due.is_change = True
        if change.withdrawn:
            due.withdrawn = change.withdrawn[-1]
        return self.outboxes.send(due, now)

    def _send_token(self, agent: int, known: int, now: float) -> list[Action]:
        """Send an agent our sync token, with the revocations after number ``known``."""
        peer = self._tables.peers.get(agent)
        if peer is None or peer.revoked or not self._tables.takes_keys(peer):
            return []
        due = self.outboxes.due(agent, REVOCATIONS)
        due.is_change = True
        due.known = min(due.known, known)
        return self.outboxes.send(due, now)

    def _subscribe(self, subject: int, agent: int, now: float) -> None:
        mappings = self._tables.mappings_of(subject)
        ttl_minutes = max((mapping.ttl_minutes for mapping in mappings), default=0)
        if ttl_minutes:
            self._subscriptions.add(subject, agent, now, now + 60 * ttl_minutes)

    def _solicit(self, agent: Peer, changed: Iterable[Mapping]) -> list[Action]:
        """Have a plain LISP client look up what changed: it reads no other notification."""
        own = [_eid(one) for one in islice(self._tables.mappings_of(agent.number), 1)]
        actions: list[Action] = []
        for eid in map(_eid, islice(changed, MAX_SOLICITS if own else 0)):
            # The field has room for an address alone; the client looks for the entry that holds it.
            source = Eid(host_prefix(eid.prefix.network_address), eid.instance)
            nonce, records = self._rng.getrandbits(64), tuple(map(RequestRecord, own))
            smr = MapRequest(nonce, (self._address,), records, source_eid=source, smr=True)
            actions.append(Send((address_of(agent), LISP_PORT), encode(smr)))
        self._counters["notification.subscribed"] += len(actions)
        return actions

    # -------------------------------------------------------------------------------- time

    def tick(self, now: float) -> list[Action]:
        """Repeat what is due, and notify more agents of changes."""
        actions = self.outboxes.tick(now, self._per_turn)
        self._subscriptions.sweep(now, 64)
        self._missed.sweep(now, 64)
        if self._unannounced and now >= self._announce_at:
            self._announce_at = now + ANNOUNCE_EVERY_S
            for _ in range(min(ANNOUNCEMENTS, len(self._unannounced))):
                actions += self._send_token(self._unannounced.popleft(), NOTHING_HELD, now)
        return actions + self._spread(now, max(self._per_turn - len(actions), 1))

    def next_due(self, now: float) -> float:
        """Return when tick() has something to do."""
        if self._revoked_subscribers or self._rounds or self._current:
            return now
        times = [change.at for change in self._changes.values()]
        if self._unannounced:
            times.append(self._announce_at)
        return min([self.outboxes.next_due(), *times])

    # --------------------------------------------------------------------------- operators

    def contacts(self, request: PeerQuery, now: float) -> ContactsReply:
        """Answer which agents were notified of which peers, the newest first; in bounded steps."""
        most = min(request.most, MAX_CONTACTS)
        pairs = dict.fromkeys(self._pairs(request.peer, request.other, most))
        found = [one for pair in pairs if (one := self._subscriptions.get(*pair, now))]
        found.sort(key=lambda one: -one.at)
        newest = [(one.agent, one.subject, one.at) for one in found[:most]]
        contacts = tuple(Contact(*one, self.outboxes.state(*one)) for one in newest)
        return ContactsReply(request.number, contacts)

    def _pairs(self, peer: int, other: int, most: int) -> Iterator[tuple[int, int]]:
        """Yield (subject, agent) for all that may be in the answer.

        For one peer: which agents know it, and which peers it knows itself. The latter as far as
        these know it in turn (as a rule they do), or it learnt of them recently.
        """
        if not peer:
            yield from islice(self._subscriptions.recent(), most)
        elif other:
            yield from ((peer, other), (other, peer))
        else:
            for pair in islice(self._subscriptions.recent_of(peer), most):
                yield from (pair, pair[::-1])
            yield from (pair for pair in self._subscriptions.recent() if pair[1] == peer)

    def gauges(self) -> dict[str, int]:
        """Return how full the tables are."""
        return {
            "notifications_pending": len(self.outboxes),
            "subscriptions": len(self._subscriptions),
            "subscriptions.evicted": self._subscriptions.evicted,
        }


def _eid(mapping: Mapping) -> Eid:
    return Eid(prefix_from_bytes(mapping.prefix), mapping.instance)


def _number(instance: int, prefix: bytes) -> int:
    """Return the first address of a prefix as a number. The others follow it."""
    return int.from_bytes(bytes((len(prefix),)) + instance.to_bytes(4) + prefix[1:])
