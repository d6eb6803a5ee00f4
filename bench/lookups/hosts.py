"""Ordinary hosts, as rows for a responder and as the messages of their agents.

An ordinary host has an overlay address of each family, is behind a NAT, and belongs to a named
tenant. A named tenant gets only a quarter of a responder, so a fleet has many. Each tenant is also
on a shared gateway, where it has a group with two members.

A tenant's hosts form a ring. A host's peers are the nearest ones on both sides, and the others are
strangers to it.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from ipaddress import IPv4Address, IPv6Address

from bench.support import peers
from bench.support.peers import TTL_MINUTES, derive_key
from wgmap.addresses import IPNetwork, control_address, host_prefix, prefix_to_bytes
from wgmap.identifiers import PackedPrefix, PeerId, PeerNumber, TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapRegister, MapRequest, Record, RequestRecord
from wgmap.lisp.sync_token import OF_REGISTRATION, SyncToken
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY
from wgmap_cluster.state import rows as row
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec

CLUSTER_ID = bytes(range(16))
SERVERS = 3
HOSTS_PER_TENANT = 25
PEERS_PER_TENANT = HOSTS_PER_TENANT + 3  # with the gateway's two members, and their group
PEERS_ON_A_SIDE = 10
STRANGER = HOSTS_PER_TENANT // 2  # the distance to a host that no check lists
PUBLIC_ADDRESSES = "100.64.0.0/10"  # of the NATs
FIRST_PUBLIC_ADDRESS = IPv4Address("100.64.0.0")
PRIVATE_ADDRESS = IPv4Address("192.168.1.20")
FIRST_PORT = 40_000  # at a NAT


@dataclass(frozen=True)
class Host:
    """A host's keys and addresses, which all follow from its place in its tenant."""

    tenant: TenantId
    index: int

    @property
    def number(self) -> int:
        """The host's peer number."""
        return self.tenant * PEERS_PER_TENANT + self.index

    @property
    def name(self) -> str:
        """The host's peer name."""
        return f"host-{self.number}"

    @property
    def control_key(self) -> bytes:
        """The public key of the host's control tunnels."""
        return peers.control_key(self.number)

    @property
    def data_key(self) -> bytes:
        """The public key of the host's data tunnels."""
        return peers.data_key(self.number)

    @cached_property
    def control_address(self) -> IPv6Address:
        """The host's address in the control tunnels, which is the source of its messages."""
        return control_address(CONTROL_PREFIX, PublicKey(self.control_key))

    @property
    def public_address(self) -> IPv4Address:
        """The address of the host's NAT."""
        return FIRST_PUBLIC_ADDRESS + self.number

    @property
    def prefixes(self) -> tuple[IPNetwork, ...]:
        """The host's overlay addresses, with IPv4 first."""
        return _prefixes_at(self.index)

    def neighbour(self, distance: int) -> "Host":
        """Return the host at a distance on the tenant's ring."""
        return Host(self.tenant, (self.index + distance) % HOSTS_PER_TENANT)

    def peer_ids(self, nearest: int) -> tuple[PeerId, ...]:
        """Return the IDs of the host's peers, which begin at a distance on each side."""
        first = self.number - self.index
        return tuple(
            PeerId(first + (self.index + side * distance) % HOSTS_PER_TENANT)
            for distance in range(nearest, nearest + PEERS_ON_A_SIDE)
            for side in (1, -1)
        )

    def request(self, prefix: IPNetwork, nonce: int, token: SyncToken) -> bytes:
        """Return the Map-Request that the host's agent sends for a prefix."""
        record = RequestRecord(Eid(prefix, self.tenant))
        own = next(own for own in self.prefixes if own.version == prefix.version)
        source = Eid(own, self.tenant)
        rlocs = (self.control_address,)
        return codec.encode(MapRequest(nonce, rlocs, (record,), source, xtr=token.xtr()))

    def registration(self, nonce: int, token: SyncToken) -> bytes:
        """Return the Map-Register of the host's agent. Each nonce has a different NAT port."""
        locator = Locator(
            self.public_address,
            FIRST_PORT + nonce,
            self.data_key,
            local=True,
            private_address=PRIVATE_ADDRESS,
        )
        eids = (Eid(prefix, self.tenant) for prefix in self.prefixes)
        records = tuple(Record(eid, (locator,), TTL_MINUTES) for eid in eids)
        xtr = token._replace(since=OF_REGISTRATION).xtr()
        return codec.encode(MapRegister(nonce, records, xtr=xtr))


@cache
def _prefixes_at(index: int) -> tuple[IPNetwork, ...]:
    return tuple(host_prefix(network[1 + index]) for network in OVERLAY)


def tenants(size: int) -> range:
    """Return the numbers of the tenants in a fleet with this many hosts."""
    return range(1, 1 + size // HOSTS_PER_TENANT)


def all_hosts(size: int) -> Iterator[Host]:
    """Yield the hosts of a fleet, without the members of gateways."""
    for tenant in tenants(size):
        for index in range(HOSTS_PER_TENANT):
            yield Host(TenantId(tenant), index)


def shuffled(size: int) -> Iterator[Host]:
    """Yield the hosts of a fleet in a random order, which is the same in each run."""
    for position in random.Random(size).sample(range(size), size):
        tenant, index = divmod(position, HOSTS_PER_TENANT)
        yield Host(TenantId(1 + tenant), index)


def members(tenant: int) -> tuple[Host, Host]:
    """Return the holder and the standby of a tenant's gateway."""
    return Host(TenantId(tenant), HOSTS_PER_TENANT), Host(TenantId(tenant), HOSTS_PER_TENANT + 1)


def rows(size: int) -> Iterator[row.Row]:
    """Yield the tables of a cluster in which this many hosts are registered."""
    overlay = tuple(map(prefix_to_bytes, OVERLAY))
    yield row.Cluster(CLUSTER_ID, prefix_to_bytes(CONTROL_PREFIX), overlay)
    yield row.SigningKey(1, derive_key("cluster"), b"", derive_key("secret"))
    yield from map(_server_row, range(1, 1 + SERVERS))
    for tenant in tenants(size):
        yield row.Tenant(TenantId(tenant), name=f"tenant{tenant}")
        yield from _gateway_rows(tenant)
    for host in all_hosts(size):
        yield from _host_rows(host)


def _server_row(number: int) -> row.Server:
    return row.Server(
        name=f"s{number}",
        mesh_key=derive_key(f"mesh {number}"),
        control_key=derive_key(f"server {number}"),
        endpoints=(row.ServerEndpoint(f"192.0.2.{number}", 51822),),
        mesh_port=51821,
        mesh_address=(IPv6Address("fd00:1::") + number).packed,
        control_address=CONTROL_PREFIX[number].packed,
    )


def _gateway_rows(tenant: int) -> Iterator[row.Row]:
    number = Host(TenantId(tenant), PEERS_PER_TENANT - 1).number
    pool = prefix_to_bytes(host_prefix(OVERLAY[0][-1]).supernet(new_prefix=24))
    gateway = GroupSpec(FIRST_PUBLIC_ADDRESS.packed, derive_key(f"gateway {tenant}"))
    yield peers.peer(number, "gateway", PeerSpec((pool,), as_group=gateway), tenant=tenant)
    holder, standby = members(tenant)
    yield from _host_rows(holder, group=number, held=(pool,))
    yield from _host_rows(standby, group=number)


def _host_rows(
    host: Host, group: int = 0, held: tuple[PackedPrefix, ...] = ()
) -> Iterator[row.Row]:
    """Yield the rows of a host, which may be a member of a group and hold its prefixes."""
    prefixes = tuple(map(prefix_to_bytes, host.prefixes))
    spec = PeerSpec(prefixes, group=PeerNumber(group))
    peer = peers.peer(host.number, host.name, spec, host.control_address.packed, host.tenant)
    public = host.public_address.packed
    locator = row.Locator(public, FIRST_PORT, 1, 100, PRIVATE_ADDRESS.packed, is_proven=True)
    yield peer
    yield row.Registration(peer.number, 1, derive_key(host.name), 0.0, TTL_MINUTES, host.data_key)
    yield from peers.mappings(peer, (locator,), prefixes + held)
