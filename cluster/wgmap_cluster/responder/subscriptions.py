"""The table of subscriptions: which agents are notified when a subject changes (RFC 9437, 5).

A *subject* is a peer, or the set of map servers. Subscriptions are soft state, and are lost when
the responder restarts. The table may hold tens of millions, so a subscription has no timer. Each
agent has *rounds* instead. The end of a round ends the subscriptions that the agent has neither
listed in a check, nor been told about, during that round.

The last page of a check ends a round that has lasted for MIN_ROUND_S. A subscriber that sends no
checks, such as a LISP router, ends a round with its first message after MAX_ROUND_S, so each of its
lookups subscribes it for a TTL.

An agent that has stopped ends no round. It is soon notified no longer, but its tunnels outlast it.
So its subscriptions stay for KEPT_S, and a revocation finds them (``unconfirmed``).
"""

from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from itertools import filterfalse
from math import inf

from msgspec import Struct

from wgmap.identifiers import PeerNumber, TenantId
from wgmap.lisp.messages import MAX_TTL_MINUTES
from wgmap_cluster.responder.shares import Quota
from wgmap_cluster.responder.stream_consumer import SERVER_SET
from wgmap_cluster.state.rows import Peer

# Longer than a WireGuard session, so no page that is repeated or held back ends a second round. It
# also limits how often an agent can make the responder walk all its subscriptions.
MIN_ROUND_S = 200.0
MAX_ROUND_S = 60.0 * MAX_TTL_MINUTES
STOPPED_S = 2 * MAX_ROUND_S  # A round that lasts so long belongs to an agent that has stopped.
KEPT_S = 7 * 86_400.0  # By default no tunnel outlasts its agent for longer.
MAX_RECENT = 4096  # pairs that are listed for operators
NEVER_TOLD = -inf  # the time of a subscription that only checks have asked for


class _Subscriber(Struct, gc=False):
    """The subscriptions of one agent."""

    tenant: TenantId
    round_began_at: float
    told_at: dict[PeerNumber, float]  # by subject: the last reply or notification about it
    listed: set[PeerNumber] | None = None  # in the pages of this round that have not ended it


class Subscriptions:
    """The subscribers of each subject, each with the fingerprint of the last verdict it was told.

    An agent with ``max_per_agent`` subscriptions gets no more. Nor does a tenant at its quota.

    Attributes:
        quota: Its capacity may be changed.
        refused: The number of subscriptions beyond these limits.
        refused_agents: Their agents, until the caller removes them.
        full_at: The time of the last refusal that no limit of a customer has caused.
    """

    def __init__(self, quota: Quota, max_per_agent: float = inf) -> None:
        self.quota = quota
        self._max_per_agent = max_per_agent
        self._by_subject: dict[PeerNumber, dict[PeerNumber, int]] = {}  # fingerprints, by agent
        self._by_agent = OrderedDict[PeerNumber, _Subscriber]()  # the oldest round first
        self._recent = deque[tuple[PeerNumber, PeerNumber]](maxlen=MAX_RECENT)
        self.refused = 0
        self.refused_agents: set[PeerNumber] = set()
        self.full_at = -inf

    def __len__(self) -> int:
        return self.quota.total

    # ------------------------------------------------------------------------------- changes

    def add(self, subject: PeerNumber, agent: Peer, fingerprint: int, now: float) -> bool:
        """Subscribe an agent that is being told about a subject, until its next round has ended.

        Returns whether the subscription had a different policy verdict before.
        """
        subscriber = self._by_agent.get(agent.number) or self._add_subscriber(agent, now)
        former = fingerprint
        if subject in subscriber.told_at:
            fingerprints = self._by_subject[subject]
            former = fingerprints[agent.number]
            fingerprints[agent.number] = fingerprint
        elif not self._insert(subject, agent.number, subscriber, fingerprint, now):
            return False
        subscriber.told_at[subject] = now
        if subject != SERVER_SET:
            self._recent.append((subject, agent.number))
        return former != fingerprint

    def on_check(
        self, agent: Peer, listed: Mapping[PeerNumber, int], now: float, *, is_last_page: bool
    ) -> None:
        """Subscribe an agent to the subjects in a page of its check, which may end the round.

        ``listed`` has the fingerprint of each subject's present verdict.
        """
        subscriber = self._by_agent.get(agent.number)
        if subscriber is None:  # Its first check ends a round, so that no list has to be kept.
            subscriber = self._add_subscriber(agent, now - MIN_ROUND_S - 1)
        told_at = subscriber.told_at
        for subject in filterfalse(told_at.__contains__, listed):
            self._insert(subject, agent.number, subscriber, listed[subject], now)
        if is_last_page and now >= subscriber.round_began_at + MIN_ROUND_S:
            self._end_round(agent.number, subscriber, listed.keys(), now)
            subscriber.listed = None
        elif subscriber.listed is None:
            subscriber.listed = set(filter(told_at.__contains__, listed))
        else:
            subscriber.listed.update(filter(told_at.__contains__, listed))

    def on_agent_message(self, agent: PeerNumber, now: float) -> None:
        """End the round of a subscriber that runs, but has sent no check for MAX_ROUND_S."""
        subscriber = self._by_agent.get(agent)
        if subscriber is not None and now >= subscriber.round_began_at + MAX_ROUND_S:
            self._end_round(agent, subscriber, frozenset(), now)

    def discard(self, subject: PeerNumber, agent: PeerNumber) -> None:
        """End an agent's subscription to a peer or to the server list, if it has one."""
        subscriber = self._by_agent.get(agent)
        if subscriber is None or subscriber.told_at.pop(subject, None) is None:
            return
        fingerprints = self._by_subject[subject]
        del fingerprints[agent]
        if not fingerprints:
            del self._by_subject[subject]
        if subscriber.listed:
            subscriber.listed.discard(subject)
        self.quota.count(subscriber.tenant, -1)

    def forget(self, agent: PeerNumber) -> None:
        """End all subscriptions of an agent."""
        self.refused_agents.discard(agent)
        if subscriber := self._by_agent.get(agent):
            for subject in list(subscriber.told_at):
                self.discard(subject, agent)
            del self._by_agent[agent]

    def sweep(self, now: float, count: int) -> None:
        """Forget the agents that stopped KEPT_S ago, until about ``count`` subscriptions ended."""
        while self._by_agent and count > 0:
            agent, subscriber = next(iter(self._by_agent.items()))
            if now < subscriber.round_began_at + STOPPED_S + KEPT_S:
                return
            count -= 1 + len(subscriber.told_at)
            self.forget(agent)

    def _add_subscriber(self, agent: Peer, now: float) -> _Subscriber:
        subscriber = _Subscriber(agent.tenant, now, {})
        self._by_agent[agent.number] = subscriber
        return subscriber

    def _insert(
        self,
        subject: PeerNumber,
        agent: PeerNumber,
        subscriber: _Subscriber,
        fingerprint: int,
        now: float,
    ) -> bool:
        """Add a subscription that does not exist yet; return False if a limit refuses it."""
        tenant = subscriber.tenant
        is_full = self.quota.is_full(tenant)
        if is_full or len(subscriber.told_at) >= self._max_per_agent:
            self.refused += 1
            self.refused_agents.add(agent)
            if is_full and not (tenant and self.quota.held[tenant] >= self.quota.limit(tenant)):
                self.full_at = now
            return False
        self._by_subject.setdefault(subject, {})[agent] = fingerprint
        subscriber.told_at[subject] = NEVER_TOLD
        self.quota.count(tenant, 1)
        return True

    def _end_round(
        self,
        agent: PeerNumber,
        subscriber: _Subscriber,
        listed: AbstractSet[PeerNumber],
        now: float,
    ) -> None:
        unlisted = subscriber.told_at.keys() - listed
        unlisted.difference_update(subscriber.listed or ())
        for subject in unlisted:
            if subscriber.told_at[subject] < subscriber.round_began_at:
                self.discard(subject, agent)
        subscriber.round_began_at = now
        self._by_agent.move_to_end(agent)

    # ------------------------------------------------------------------------------- queries

    def agents_of(self, subject: PeerNumber) -> AbstractSet[PeerNumber]:
        """Return the agents subscribed to a peer, without a copy. Some may have stopped."""
        return self._by_subject.get(subject, {}).keys()

    def running_agents_of(self, subject: PeerNumber, now: float) -> list[PeerNumber]:
        """Return the agents subscribed to a peer, except those that have stopped."""
        return [agent for agent in self.agents_of(subject) if self.is_running(agent, now)]

    def is_running(self, agent: PeerNumber, now: float) -> bool:
        """Return whether an agent has subscriptions, and has not stopped."""
        subscriber = self._by_agent.get(agent)
        return subscriber is not None and now < subscriber.round_began_at + STOPPED_S

    def fingerprint(self, subject: PeerNumber, agent: PeerNumber) -> int | None:
        """Return the verdict that a subscriber was told about a peer; None if it is none."""
        return self._by_subject.get(subject, {}).get(agent)

    def told_at(self, subject: PeerNumber, agent: PeerNumber) -> float:
        """Return when a subscriber last got a reply or notification about a peer, or NEVER_TOLD."""
        subscriber = self._by_agent.get(agent)
        return subscriber.told_at.get(subject, NEVER_TOLD) if subscriber else NEVER_TOLD

    def subjects(self) -> list[PeerNumber]:
        """Return the peers that have subscribers, and the server list's number if that has any."""
        return list(self._by_subject)

    def subjects_of(self, agent: PeerNumber) -> AbstractSet[PeerNumber]:
        """Return the subjects of an agent's subscriptions, without a copy."""
        subscriber = self._by_agent.get(agent)
        return subscriber.told_at.keys() if subscriber else frozenset()

    def recent(self) -> Iterator[tuple[PeerNumber, PeerNumber]]:
        """Yield the pairs (peer, agent) of the last MAX_RECENT messages, the newest first."""
        return iter(dict.fromkeys(reversed(self._recent)))
