"""Finds the subscriptions whose ACL decisions may differ after a change of a policy or of tags.

An agent enforces the grants that came with a peer's mapping. If a rule or a tag changes, the
mapping stays the same, but the agent must get the new grants. So a *recheck* lists the
subscriptions that may be affected, each as a pair of the *subject* (the peer that was looked up)
and the agent. ``notifier`` evaluates the policy for each pair, and notifies the agent if the result
differs from what was sent.

A new policy concerns all subscriptions of its tenant, and a peer's new tags those from and to that
peer. In both cases a recheck walks all peers of the tenant, in small steps. Changes that arrive
meanwhile share the next recheck.

An agent that was refused a subscription, because of its tenant's quota, is in every recheck: the
responder does not know which peers it has, and makes it check them all.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from math import inf

from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.responder.subscriptions import Subscriptions

SKIPPED_PER_STEP = 16  # subjects that a change does not concern
RESUME_INTERVAL_S = 0.02  # between two checks of the agents whose outboxes were full
UNRECORDED = PeerNumber(-3)  # the subject that stands for all refused subscriptions of an agent

Pair = tuple[PeerNumber, PeerNumber]  # a subject and an agent


class PolicyRecheck:
    """Scans one tenant's subscriptions, step by step, for those that a policy change may affect."""

    def __init__(
        self,
        tenant: TenantId,
        consumer: StreamConsumer,
        subscriptions: Subscriptions,
        free_capacity: Callable[[PeerNumber], int],
    ) -> None:
        """Start idle. ``free_capacity`` returns how many more notifications an agent can take."""
        self._consumer = consumer
        self._subscriptions = subscriptions
        self._free_capacity = free_capacity
        self._tenant = tenant
        self._is_whole = False
        self._peers: set[PeerNumber] = set()
        self._running: Iterator[Pair | None] | None = None
        # By agent: subjects that wait for outbox space. An overflow would lose them all.
        self._postponed = defaultdict[PeerNumber, set[PeerNumber]](set)
        self._resumed: list[Pair] = []
        self._resume_at = 0.0

    def request_all(self) -> None:
        """Schedule a policy recheck of all the tenant's subscriptions."""
        self._is_whole = True

    def request(self, peer: PeerNumber) -> None:
        """Schedule a policy recheck of the subscriptions from and to one peer."""
        self._peers.add(peer)

    def next_due(self, now: float) -> float:
        """Return the time at which ``step`` has work to do, or infinity."""
        if self._resumed or self._running or self._is_whole or self._peers:
            return now
        return self._resume_at if self._postponed else inf

    def step(self, now: float) -> Pair | None:
        """Advance the scan, and return the next (peer, subscriber) to check against the policy.

        Returns None if this step has found no pair.
        """
        if self._postponed and not self._resumed and now >= self._resume_at:
            self._resume(now)
        pair = self._resumed.pop() if self._resumed else self._next_of_walk()
        if pair is None or self._free_capacity(pair[1]) > 0:
            return pair
        subject, agent = pair
        self._postponed[agent].add(subject)
        return None

    def _resume(self, now: float) -> None:
        self._resume_at = now + RESUME_INTERVAL_S
        for agent, subjects in list(self._postponed.items()):
            count = min(self._free_capacity(agent), len(subjects))
            self._resumed += [(subjects.pop(), agent) for _ in range(count)]
            if not subjects:
                del self._postponed[agent]

    def _next_of_walk(self) -> Pair | None:
        if self._running is None:
            if not (self._is_whole or self._peers):
                return None
            self._running = self._walk(self._peers, is_whole=self._is_whole)
            self._is_whole = False
            self._peers = set()
        try:
            return next(self._running)
        except StopIteration:
            self._running = None
            return None

    def _walk(self, peers: set[PeerNumber], *, is_whole: bool) -> Iterator[Pair | None]:
        """Yield (peer, subscriber) pairs to check against the policy; None for an empty step."""
        for count, subject in enumerate(self._consumer.tables.numbers_in(self._tenant)):
            if count % SKIPPED_PER_STEP == 0:
                yield None
            if subject in self._subscriptions.refused_agents:
                yield UNRECORDED, subject
            agents = self._subscriptions.agents_of(subject)
            concerned = agents if is_whole or subject in peers else agents & peers
            yield from [(subject, agent) for agent in concerned]
