"""Subscriptions to addresses that had no mapping, for the TTL of the negative answer (RFC 9437, 5).

When a peer registers such an address, its subscribers are notified, and need not wait for their
cached refusal to expire. A missing subscription costs only that wait, so the table is small.
"""

from collections import OrderedDict

from wgmap.identifiers import PeerNumber
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.responder.answers import UNKNOWN_TTL_MINUTES
from wgmap_cluster.responder.shares import Quota
from wgmap_cluster.state.prefixes import covers, is_host
from wgmap_cluster.state.rows import Place

CAPACITY = 4096
TENANT_CAPACITY = 1024
MAX_PER_ADDRESS = 64  # Then the oldest one is evicted.
PER_AGENT = Rate(per_s=1.0, burst=64)  # One agent must not fill the table.


class NegativeSubscriptions:
    """The agents that wait for each address. ``evicted`` counts those that lost their place."""

    def __init__(self) -> None:
        self._quota = Quota(CAPACITY, TENANT_CAPACITY)
        self._limit = RateLimiter(PER_AGENT)
        self._by_eid: dict[Place, dict[PeerNumber, None]] = {}  # ordered sets, the oldest first
        self._expires_at = OrderedDict[tuple[Place, PeerNumber], float]()  # the earliest first
        self.evicted = 0

    def __len__(self) -> int:
        return self._quota.total

    def add(self, eid: Place, agent: PeerNumber, now: float) -> None:
        """Subscribe an agent to a host's address, unless it or its tenant is at its limit."""
        tenant, _ = eid
        if not self._limit.allows(agent, now):
            return
        if (eid, agent) in self._expires_at:
            self._remove(eid, agent)
        elif len(self._by_eid.get(eid, ())) >= MAX_PER_ADDRESS:
            self._remove(eid, next(iter(self._by_eid[eid])))
            self.evicted += 1
        elif self._quota.is_full(tenant):
            return
        self._by_eid.setdefault(eid, {})[agent] = None
        self._expires_at[eid, agent] = now + 60 * UNKNOWN_TTL_MINUTES
        self._quota.count(tenant, 1)

    def agents_in(self, place: Place, now: float) -> set[PeerNumber]:
        """Return the agents that are subscribed to any address in a prefix."""
        tenant, prefix = place
        eids = [place]
        if not is_host(prefix):  # Most mappings are single hosts, which need no scan.
            eids = [eid for eid in self._by_eid if eid[0] == tenant and covers(prefix, eid[1])]
        return {
            agent
            for eid in eids
            for agent in self._by_eid.get(eid, ())
            if now <= self._expires_at[eid, agent]
        }

    def sweep(self, now: float, count: int) -> None:
        """Remove up to ``count`` expired subscriptions."""
        for _ in range(min(count, len(self))):
            (eid, agent), expires_at = next(iter(self._expires_at.items()))
            if now <= expires_at:
                return
            self._remove(eid, agent)

    def _remove(self, eid: Place, agent: PeerNumber) -> None:
        del self._expires_at[eid, agent]
        del self._by_eid[eid][agent]
        if not self._by_eid[eid]:
            del self._by_eid[eid]
        self._quota.count(eid[0], -1)
