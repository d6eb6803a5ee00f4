"""The hosts that had a tunnel to a revoked peer, and have not confirmed that they dropped it.

A host may have a tunnel to each peer to which it has subscribed, and a gateway's member to each of
the gateway's devices. That includes a host whose agent has stopped (``subscriptions``).
A host confirms a revocation with a sync token that covers it, and a
member confirms that of a device by polling its feed. Until then ``wgmap peer revoke`` and ``wgmap
status`` name the host (``replica.unconfirmed``).

This is soft state: a responder that restarts knows only of later subscriptions.
"""

from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import NamedTuple

from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.state.rows import Peer, Revocation
from wgmap_cluster.stream.messages import UnconfirmedHost, UnconfirmedQuery

MAX_PER_HOST = 64  # revocations; a host that has missed more is listed for the newest ones
MAX_LISTED = 5000  # hosts in one reply, which is built without yielding
OVERDUE_S = 10.0  # A working agent has confirmed a revocation long before.


class Pending(NamedTuple):
    """A revocation that some hosts must confirm, and the time at which it was applied here."""

    revocation: Revocation
    since: float


class UnconfirmedRevocations:
    """Each host's unconfirmed revocations, oldest first. The quota of peers limits their memory."""

    def __init__(self, consumer: StreamConsumer) -> None:
        self._consumer = consumer
        self._by_tenant: dict[TenantId, dict[PeerNumber, tuple[Pending, ...]]] = {}
        self._tenants: dict[PeerNumber, TenantId] = {}  # by host

    def add(
        self, revocation: Revocation, subscribers: Collection[PeerNumber], now: float
    ) -> list[Peer]:
        """Record and return the hosts that must confirm a revocation, given its peer's subscribers.

        A plain LISP client is none of them: it has no tunnels, and confirms nothing.
        """
        tables = self._consumer.tables
        numbers = dict.fromkeys((*subscribers, *self._gateway_members(revocation)))
        hosts = [
            host
            for host in map(tables.peers.get, numbers)
            if host and host.is_active and host.tenant == revocation.tenant
            if tables.supports_keys(host)
        ]
        pending = Pending(revocation, now)
        for host in hosts:
            by_host = self._by_tenant.setdefault(host.tenant, {})
            by_host[host.number] = (*by_host.get(host.number, ())[1 - MAX_PER_HOST :], pending)
            self._tenants[host.number] = host.tenant
        return hosts

    def _gateway_members(self, revocation: Revocation) -> Iterator[PeerNumber]:
        """Yield the members of a revoked device's gateway, whose pool has the device's address."""
        tables = self._consumer.tables
        for prefix in () if revocation.is_for_agents else revocation.prefixes:
            _, group = tables.owner((revocation.tenant, prefix))
            yield from tables.groups.members(group)

    def on_token(self, host: PeerNumber, token: bytes) -> None:
        """Drop the revocations that a host's sync token covers. An empty token covers none."""
        if host in self._tenants and token:
            known = int.from_bytes(token[20:])
            self._keep(host, lambda revocation: revocation.number > known)

    def on_poll(self, member: PeerNumber) -> None:
        """Drop the revocations of devices for a gateway's member, whose poll has been answered."""
        self._keep(member, lambda revocation: revocation.is_for_agents)

    def forget(self, host: PeerNumber) -> None:
        """Drop all revocations of a host that was cut off itself, or has left its tenant."""
        self._keep(host, lambda _: False)

    def _keep(self, host: PeerNumber, is_kept: Callable[[Revocation], bool]) -> None:
        tenant = self._tenants.get(host)
        if tenant is None:
            return
        by_host = self._by_tenant[tenant]
        by_host[host] = tuple(each for each in by_host[host] if is_kept(each.revocation))
        if not by_host[host]:
            del by_host[host]
            del self._tenants[host]
        if not by_host:
            del self._by_tenant[tenant]

    def of_host(self, host: PeerNumber) -> tuple[Pending, ...]:
        """Return the revocations that a host has not confirmed."""
        tenant = self._tenants.get(host)
        return () if tenant is None else self._by_tenant[tenant][host]

    def find(self, query: UnconfirmedQuery, now: float) -> tuple[UnconfirmedHost, ...]:
        """Return the hosts that a query asks for. Each tenant gets an equal part of MAX_LISTED."""
        if query.peer:
            found = self._find(query.tenant, lambda each: each.revocation.peer == query.peer)
            return tuple(islice(found, MAX_LISTED))
        tenants = list(islice(reversed(self._by_tenant), MAX_LISTED))
        return tuple(
            host
            for tenant in tenants
            for host in islice(
                self._find(tenant, lambda each: each.since + OVERDUE_S <= now),
                MAX_LISTED // len(tenants),
            )
        )

    def _find(
        self, tenant: TenantId, matches: Callable[[Pending], bool]
    ) -> Iterator[UnconfirmedHost]:
        """Yield a tenant's hosts with a matching revocation, except of a peer that was resumed."""
        for host, pending in reversed(self._by_tenant.get(tenant, {}).items()):
            for revocation, _ in filter(matches, pending):
                peer = self._consumer.tables.peers.get(revocation.peer)
                if peer is None or not peer.is_active or peer.tenant != tenant:
                    yield UnconfirmedHost(host, revocation.number)
                    break
