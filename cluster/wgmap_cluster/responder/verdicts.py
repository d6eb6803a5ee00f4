"""Tells the responder what a tenant's policy (ACL) allows between two peers.

A *verdict* is the traffic that is allowed between the *subject*, the peer that a record describes,
and the agent that gets this record. If there is none, the agent is not told of that peer at all.

``wgmap_cluster.policy`` computes verdicts. This module feeds it from the tables, and caches each
tenant's decoded policy and what its rules can tell about each peer. ``stream_consumer`` drops those
entries when their rows change. Start reading at ``Verdicts.about``.
"""

from typing import NamedTuple

from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.policy.access import DEFAULT_CACHE_SIZE, UNRESTRICTED, Access, Party, Verdict
from wgmap_cluster.policy.groups import Pool, announced_spec, judged_spec, merged_verdict, pool_of
from wgmap_cluster.policy.rules import Document
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state.policies import content
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import Peer

MAIN_CACHE_SIZE = 1 << 16  # for the default tenant; thousands of others get smaller caches


class _TenantPolicy(NamedTuple):
    """A tenant's decoded policy, and the cached policy attributes of its peers, by number."""

    access: Access
    parties: dict[PeerNumber, Party]
    pools: dict[PeerNumber, Pool]  # of the peers that represent devices


class Verdicts:
    """Evaluates the policies in the tables. Each is decoded when it is first needed."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._tenants: dict[TenantId, _TenantPolicy] = {}

    def invalidate_tenant(self, tenant: TenantId) -> None:
        """Forget a tenant's policy, after it has changed."""
        self._tenants.pop(tenant, None)

    def invalidate_peer(self, tenant: TenantId, peer: PeerNumber) -> None:
        """Drop a peer's cached policy attributes, after its row, group or devices changed."""
        if tenant_policy := self._tenants.get(tenant):
            tenant_policy.parties.pop(peer, None)
            tenant_policy.pools.pop(peer, None)

    def access(self, tenant: TenantId) -> Access | None:
        """Return the policy of a tenant, if it has one."""
        if tenant not in self._tables.policies:
            return None
        return (self._tenants.get(tenant) or self._load(tenant)).access

    def about(self, subject: Peer, agent: Peer) -> Verdict | None:
        """Return the policy verdict about a peer for an agent, or None if it denies all traffic."""
        tenant = agent.tenant
        if tenant != subject.tenant:
            return None
        if tenant not in self._tables.policies or subject.number == agent.number:
            return UNRESTRICTED
        tenant_policy = self._tenants.get(tenant) or self._load(tenant)
        access, parties, pools = tenant_policy
        if subject.number not in parties:
            self._evaluate(tenant_policy, subject)
        if agent.number not in parties:
            self._evaluate(tenant_policy, agent)
        if subject.number in pools or agent.number in pools:
            return merged_verdict(
                access, _sides(tenant_policy, subject), _sides(tenant_policy, agent)
            )
        return access.verdict(parties[subject.number], parties[agent.number])

    def about_prefix(self, owner: PeerNumber, prefix: PackedPrefix, agent: Peer) -> Verdict | None:
        """Return the policy verdict about a prefix's owner, or None if the prefix is hidden."""
        subject = self._tables.peers[owner]
        verdict = self.about(subject, agent)
        if verdict is None or verdict.is_unrestricted:
            return verdict
        if is_host(prefix) and prefix in subject.spec.prefixes:
            return verdict
        grants = verdict.grants(prefix, announced_spec(self._tables, subject))
        return None if grants is None else verdict

    def _evaluate(self, tenant_policy: _TenantPolicy, peer: Peer) -> None:
        tenant_policy.parties[peer.number] = tenant_policy.access.party(
            judged_spec(self._tables, peer)
        )
        if pool := pool_of(tenant_policy.access, self._tables, peer):
            tenant_policy.pools[peer.number] = pool

    def _load(self, tenant: TenantId) -> _TenantPolicy:
        data = content(self._tables, tenant, self._tables.policies[tenant].digest)
        cache_size = MAIN_CACHE_SIZE if tenant == DEFAULT_TENANT else DEFAULT_CACHE_SIZE
        access = Access(Document.decode(data).rule_set, cache_size)
        self._tenants[tenant] = _TenantPolicy(access, {}, {})
        return self._tenants[tenant]


def _sides(tenant_policy: _TenantPolicy, peer: Peer) -> tuple[Party | Pool, ...]:
    party = tenant_policy.parties[peer.number]
    return (
        (party, tenant_policy.pools[peer.number])
        if peer.number in tenant_policy.pools
        else (party,)
    )
