"""The rows of a cluster with many tenants, made directly because the commands would take too long.

Tenant 7 is called "customer-7". It has the hosts "host-1" and "host-2", which are registered and
online, and the API token "customer-7". The hosts' overlay addresses are the same in all tenants;
their keys and endpoints are not. A test compares the rows with those that the commands write.

Start with ``populate``, or with ``rows`` if there is no ``State``.
"""

from collections.abc import Iterator
from hashlib import sha256
from ipaddress import IPv4Address, ip_network

from msgspec.structs import replace

from bench.support import peers
from wgmap.addresses import prefix_to_bytes
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.state.commands import Offer, Origin, Register
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.peers import first_revision, peer_id
from wgmap_cluster.state.rows import (
    Audit,
    Cluster,
    Locator,
    Presence,
    Registration,
    Role,
    Row,
    Tenant,
    Token,
    next_version,
)
from wgmap_cluster.state.state import State

HOSTS = (1, 2)  # the numbers of each tenant's hosts
ADDRESSES = {host: (f"10.66.0.{host}/32", f"fd66::{host}/128") for host in HOSTS}
PREFIXES = {
    host: tuple(prefix_to_bytes(ip_network(text)) for text in ADDRESSES[host]) for host in HOSTS
}
SEEN_S = 1_800_000_000  # the Unix time at which all hosts came online
ORIGIN = Origin("bench", "root", "2027-01-15T08:00:00Z")
_FIRST_ENDPOINT = int(IPv4Address("100.64.0.0"))
_PORT = 51820
_AUDIT_ROWS = 2 + len(HOSTS)  # of each tenant: its addition, its hosts' enrolments, and its token


def tenant_name(tenant: int) -> str:
    """Return the name of a tenant, which is also that of its token."""
    return f"customer-{tenant}"


def token_text(tenant: int) -> str:
    """Return the bearer token of a tenant."""
    return f"{tenant_name(tenant)}.{peers.derive_key(f'token {tenant}').hex()}"


def peer_number(tenant: int, host: int) -> PeerNumber:
    """Return the peer number of a tenant's host."""
    return PeerNumber((tenant - 1) * len(HOSTS) + host)


def control_key(tenant: int, host: int) -> bytes:
    """Return the public control key of a tenant's host. Nobody has the private one."""
    return peers.control_key(peer_number(tenant, host))


def registration(cluster: Cluster, tenant: int, host: int) -> Register:
    """Return the command with which a tenant's host has registered."""
    number = peer_number(tenant, host)
    address = cluster.control_prefix[1:9] + sha256(control_key(tenant, host)).digest()[:8]
    locators = (Locator((_FIRST_ENDPOINT + number).to_bytes(4), _PORT, 1, 100, is_proven=True),)
    offers = tuple(Offer(prefix, locators, peers.TTL_MINUTES) for prefix in PREFIXES[host])
    return Register(address, 1, TenantId(tenant), peers.data_key(number), offers, SEEN_S)


def populate(state: State, tenants: int, *, with_audit: bool = True) -> None:
    """Add the tenants 1 to ``tenants`` to a bootstrapped state that has no tenant and no peer."""
    for row in rows(state.cluster, tenants, with_audit=with_audit):
        state.put(row)


def rows(cluster: Cluster, tenants: int, *, with_audit: bool = True) -> Iterator[Row]:
    """Yield the rows of the tenants 1 to ``tenants``, and last the cluster's with new counters.

    ``cluster`` is the row of a cluster that has no tenant and no peer, and whose overlay covers
    ADDRESSES. There are no events, as after a restore. ``with_audit`` adds the four rows of the
    audit trail that each tenant's creation leaves.
    """
    for tenant in map(TenantId, range(1, tenants + 1)):
        name = tenant_name(tenant)
        first_audit = cluster.last_audit + 1 + (tenant - 1) * _AUDIT_ROWS
        yield Tenant(tenant, name=name, first_audit=first_audit)
        for host in HOSTS:
            yield from _host_rows(cluster, tenant, host)
        yield Token(name, sha256(token_text(tenant).encode()).digest(), Role.ADMIN, tenant)
        if with_audit:
            yield from _audit_rows(cluster, tenant, first_audit)
    yield replace(
        cluster,
        last_tenant=TenantId(tenants),
        last_peer=PeerNumber(tenants * len(HOSTS)),
        last_audit=cluster.last_audit + tenants * _AUDIT_ROWS,
    )


def _host_rows(cluster: Cluster, tenant: TenantId, host: int) -> Iterator[Row]:
    number = peer_number(tenant, host)
    command = registration(cluster, tenant, host)
    peer = peers.peer(
        number, f"host-{host}", PeerSpec(PREFIXES[host]), command.control_address, tenant
    )
    yield replace(
        peer,
        revision=first_revision(cluster.id, number),
        id=peer_id(cluster.id, number),
        enrolled_at=cluster.clock,
    )
    version = next_version(cluster.version_floor)
    yield from peers.mappings(peer, command.offers[0].locators, version=version)
    yield Registration(
        number, command.nonce, command.digest(), cluster.clock, peers.TTL_MINUTES, command.data_key
    )
    yield Presence(number, online=True, seen_s=SEEN_S)


def _audit_rows(cluster: Cluster, tenant: TenantId, first_number: int) -> Iterator[Audit]:
    name = tenant_name(tenant)
    entries = [
        ("add tenant", name, ""),
        *(("enrol", f"host-{host}", " ".join(ADDRESSES[host])) for host in HOSTS),
        ("create token", name, "role admin"),
    ]
    source = ORIGIN.wall, ORIGIN.server, ORIGIN.operator
    for number, entry in enumerate(entries, first_number):
        yield Audit(number, cluster.clock, *source, *entry, tenant, tenant_name=name)
