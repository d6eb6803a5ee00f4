"""The verdicts of the tenants' policies about pairs of peers (``wgmap_cluster.policy``)."""

from typing import NamedTuple

from wgmap_cluster.policy.access import DEFAULT_CACHE_SIZE, UNRESTRICTED, Access, Party, Verdict
from wgmap_cluster.policy.groups import Pool, announced_spec, judged_spec, merged_verdict, pool_of
from wgmap_cluster.policy.rules import Document
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state.policies import content
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import Peer

MAIN_CACHE_SIZE = 1 << 16  # for the default tenant; thousands of others get smaller caches


class _Judged(NamedTuple):
    """The policy of a tenant, and the peers that were judged under it, by number."""

    access: Access
    parties: dict[int, Party]
    pools: dict[int, Pool]  # of those that speak for devices


class Verdicts:
    """Evaluates the policies in the tables. Each is decoded when it is first needed."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._tenants: dict[int, _Judged] = {}

    def invalidate_tenant(self, tenant: int) -> None:
        """Forget a tenant's policy, after it has changed."""
        self._tenants.pop(tenant, None)

    def invalidate_peer(self, tenant: int, peer: int) -> None:
        """Forget a peer of a tenant, after its row, its group or its devices have changed."""
        if judged := self._tenants.get(tenant):
            judged.parties.pop(peer, None)
            judged.pools.pop(peer, None)

    def access(self, tenant: int) -> Access | None:
        """Return the policy of a tenant, if it has one."""
        if tenant not in self._tables.policies:
            return None
        return (self._tenants.get(tenant) or self._load(tenant)).access

    def about(self, subject: Peer, agent: Peer) -> Verdict | None:
        """Return the verdict about a peer for an agent, or None if the two may not meet."""
        tenant = agent.tenant
        if tenant != subject.tenant:
            return None
        if tenant not in self._tables.policies or subject.number == agent.number:
            return UNRESTRICTED
        judged = self._tenants.get(tenant) or self._load(tenant)
        access, parties, pools = judged
        if subject.number not in parties:
            self._judge(judged, subject)
        if agent.number not in parties:
            self._judge(judged, agent)
        if subject.number in pools or agent.number in pools:
            return merged_verdict(access, _sides(judged, subject), _sides(judged, agent))
        return access.verdict(parties[subject.number], parties[agent.number])

    def about_prefix(self, owner: int, prefix: bytes, agent: Peer) -> Verdict | None:
        """Return the verdict about the owner of a prefix, or None if that prefix is hidden."""
        subject = self._tables.peers[owner]
        verdict = self.about(subject, agent)
        if verdict is None or verdict.is_unrestricted:
            return verdict
        if is_host(prefix) and prefix in subject.spec.prefixes:
            return verdict
        grants = verdict.grants(prefix, announced_spec(self._tables, subject))
        return None if grants is None else verdict

    def _judge(self, judged: _Judged, peer: Peer) -> None:
        judged.parties[peer.number] = judged.access.party(judged_spec(self._tables, peer))
        if pool := pool_of(judged.access, self._tables, peer):
            judged.pools[peer.number] = pool

    def _load(self, tenant: int) -> _Judged:
        data = content(self._tables, tenant, self._tables.policies[tenant].digest)
        cache_size = DEFAULT_CACHE_SIZE if tenant else MAIN_CACHE_SIZE
        access = Access(Document.decode(data).rule_set, cache_size)
        self._tenants[tenant] = _Judged(access, {}, {})
        return self._tenants[tenant]


def _sides(judged: _Judged, peer: Peer) -> tuple[Party | Pool, ...]:
    party = judged.parties[peer.number]
    return (party, judged.pools[peer.number]) if peer.number in judged.pools else (party,)
