"""Finds the subscriptions whose verdicts a change of a policy or of tags may have changed.

Subscriptions have no index by agent, so a review walks all peers of its tenant, in small steps.
Changes that arrive meanwhile share the next review.

A refused subscription leaves no record of its subject, so every review concerns its agent.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from math import inf

from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.subscriptions import Subscriptions

SKIPPED_PER_STEP = 16  # subjects that a change does not concern
RESUME_INTERVAL_S = 0.02  # between two looks at the agents that are behind
UNRECORDED = -3  # the subject that stands for all refused subscriptions of an agent

Pair = tuple[int, int]  # a subject and an agent


class Reviews:
    """The running review of one tenant, and the scope of the next one."""

    def __init__(
        self,
        tenant: int,
        follower: Follower,
        subscriptions: Subscriptions,
        room: Callable[[int], int],
    ) -> None:
        """``room`` returns how many more notifications the outbox of an agent takes."""
        self._follower = follower
        self._subscriptions = subscriptions
        self._room = room
        self._tenant = tenant
        self._is_whole = False
        self._peers: set[int] = set()
        self._running: Iterator[Pair | None] | None = None
        # By agent: subjects that wait for room. An outbox that overflows would lose them all.
        self._postponed = defaultdict[int, set[int]](set)
        self._resumed: list[Pair] = []
        self._resume_at = 0.0

    def request_all(self) -> None:
        """Schedule a review of all pairs."""
        self._is_whole = True

    def request(self, peer: int) -> None:
        """Schedule a review of the pairs with a peer."""
        self._peers.add(peer)

    def next_due(self, now: float) -> float:
        """Return the time at which ``step`` has work to do, or infinity."""
        if self._resumed or self._running or self._is_whole or self._peers:
            return now
        return self._resume_at if self._postponed else inf

    def step(self, now: float) -> Pair | None:
        """Do a little work, and return the next pair to review if that has found one."""
        if self._postponed and not self._resumed and now >= self._resume_at:
            self._resume(now)
        pair = self._resumed.pop() if self._resumed else self._next_of_walk()
        if pair is None or self._room(pair[1]) > 0:
            return pair
        subject, agent = pair
        self._postponed[agent].add(subject)
        return None

    def _resume(self, now: float) -> None:
        self._resume_at = now + RESUME_INTERVAL_S
        for agent, subjects in list(self._postponed.items()):
            count = min(self._room(agent), len(subjects))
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

    def _walk(self, peers: set[int], *, is_whole: bool) -> Iterator[Pair | None]:
        """Yield the pairs in a scope, and None after each bit of work that has found none."""
        for count, subject in enumerate(self._follower.tables.numbers_in(self._tenant)):
            if count % SKIPPED_PER_STEP == 0:
                yield None
            if subject in self._subscriptions.refused_agents:
                yield UNRECORDED, subject
            agents = self._subscriptions.agents_of(subject)
            concerned = agents if is_whole or subject in peers else agents & peers
            yield from [(subject, agent) for agent in concerned]
