"""Which agents are notified of changes of a subject: soft state, for the TTL of what they know.

Of the million that there may be nearly all are the only one of their subject, so each is one value,
and only the several of one subject are in a table of their own.
"""

from collections import Counter, deque
from collections.abc import Iterator
from math import inf
from typing import TypeAlias

from msgspec import Struct

from wgmap_cluster.responder.follower import SERVER_SET

KEPT_S = 0.5  # longer than requested: an agent that asks again within that is noted already
SAME_S = 0.01  # times so near are one: a number takes memory
TIDIED = 4  # looked at in one go where too many have ended
RECENT = 4096  # of peers, that are kept in the order of their beginning


class Subscription(Struct, frozen=True, gc=False):
    """An agent was notified of a subject, and is notified of its changes until a time."""

    subject: int
    agent: int
    at: float
    until: float


_Several: TypeAlias = dict[int, Subscription]  # by agent, the oldest first


class Subscriptions:
    """For each subject (a peer, or the server set) the agents that know its mapping.

    At most ``most_each`` agents a subject and ``most`` in all: the oldest makes room for a new
    one and counts as ``evicted``. An agent that has ``per_agent`` gets no more, which counts the
    same: it cannot push out those of all others. Nothing here outlives the process.
    """

    def __init__(self, most_each: int, most: int, per_agent: float = inf) -> None:
        self._per_agent = per_agent
        self._of_agent: Counter[int] = Counter()
        self._most_each = most_each
        self._most = most
        self._held: dict[int, Subscription | _Several] = {}
        self._order: deque[Subscription] = deque()  # by age, with some that were renewed or ended
        self._recent: deque[Subscription] = deque(maxlen=RECENT)
        self._count = 0
        self._at = self._until = 0.0  # the last ones: one object for all that share it
        self.evicted = 0

    def __len__(self) -> int:
        return self._count

    def add(self, subject: int, agent: int, now: float, until: float) -> None:
        """Note that an agent is notified of a subject now, and of changes until a time.

        Or KEPT_S longer.
        """
        held = self._held.get(subject)
        known = held.get(agent) if isinstance(held, dict) else held
        if known is not None and known.agent == agent:
            if known.until >= until:
                return
            self._remove(known)
        elif self._of_agent[agent] >= self._per_agent:
            self.evicted += 1
            return
        elif isinstance(held, dict) and len(held) >= self._most_each:
            self._remove(next(iter(held.values())))
            self.evicted += 1
        elif self._count >= self._most:
            self._remove(next(one for one in iter(self._order.popleft, None) if self._is_held(one)))
            self.evicted += 1
        if not self._at <= now < self._at + SAME_S:
            self._at = now
        if not until <= self._until < until + KEPT_S:
            self._until = until + KEPT_S
        self._put(Subscription(subject, agent, self._at, self._until))

    def of(self, subject: int, now: float) -> list[int]:
        """Return the agents that are notified of a subject; forgets those whose time is over."""
        for one in self._all(subject):
            if one.until < now:
                self._remove(one)
        return [one.agent for one in self._all(subject)]

    def get(self, subject: int, agent: int, now: float) -> Subscription | None:
        """Return the subscription of an agent; None: there is none, or its time is over."""
        held = self._held.get(subject)
        one = held.get(agent) if isinstance(held, dict) else held
        return one if one is not None and one.agent == agent and one.until >= now else None

    def recent(self) -> Iterator[tuple[int, int]]:
        """Yield (subject, agent) of the newest ones, at most RECENT; some may be over."""
        return ((one.subject, one.agent) for one in filter(self._is_held, reversed(self._recent)))

    def recent_of(self, subject: int) -> Iterator[tuple[int, int]]:
        """Yield those of a subject, as recent() does."""
        return ((one.subject, one.agent) for one in reversed(self._all(subject)))

    def subjects(self) -> list[int]:
        """Return all that some agent is notified of."""
        return list(self._held)

    def sweep(self, now: float, count: int) -> None:
        """Look at the ``count`` oldest and forget those whose time is over."""
        for _ in range(min(count, len(self._order))):
            one = self._order.popleft()
            if not self._is_held(one):
                continue
            if one.until < now:
                self._remove(one)
            else:
                self._order.append(one)

    def _all(self, subject: int) -> list[Subscription]:
        held = self._held.get(subject)
        if held is None:
            return []
        return list(held.values()) if isinstance(held, dict) else [held]

    def _is_held(self, one: Subscription) -> bool:
        held = self._held.get(one.subject)
        return (held.get(one.agent) if isinstance(held, dict) else held) is one

    def _put(self, one: Subscription) -> None:
        held = self._held.get(one.subject)
        if held is None:
            self._held[one.subject] = one
        elif isinstance(held, dict):
            held[one.agent] = one
        else:
            self._held[one.subject] = {held.agent: held, one.agent: one}
        self._count += 1
        self._of_agent[one.agent] += 1
        self._order.append(one)
        if one.subject != SERVER_SET:
            self._recent.append(one)
        if len(self._order) > 2 * self._count + 64:
            # Forget a few that were renewed or ended: all at once would delay every answer. More
            # than half are such, so the order grows shorter, or is soon turned to where they are.
            self.sweep(-inf, TIDIED)  # at that time none is over

    def _remove(self, one: Subscription) -> None:
        held = self._held[one.subject]
        if isinstance(held, dict):
            del held[one.agent]
        if not isinstance(held, dict) or not held:
            del self._held[one.subject]
        self._count -= 1
        self._of_agent[one.agent] -= 1
        if not self._of_agent[one.agent]:
            del self._of_agent[one.agent]
