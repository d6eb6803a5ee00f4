"""The index of all peers for operators: their order, who is online, and how full the pools are.

The cluster and each tenant have a sorted list of their peers for each *facet*: a state, a kind,
a tag, a group, online or offline. A page is a slice of such a list, so its cost does not depend on
the size of the fleet. Only a search for a text or a wide prefix, or a combination of facets, reads
a whole list.

After each batch of a tenant's peers, the index also computes that tenant's place in the lists of
tenants (``rankings``). So status, metrics and a page of tenants read only the tenants they show.

The index is computed from the tables and follows their changes.
Changed peers are queued per tenant, so no tenant is delayed by, or charged for, another's indexing.
"""

import asyncio
import re
import unicodedata
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache, partial
from itertools import islice, product
from operator import attrgetter
from typing import Literal, NamedTuple, NoReturn, TypeAlias

from sortedcontainers import SortedList

from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.admin.gateway_health import serving_seat
from wgmap_cluster.admin.rankings import NO_SEAT, Rankings, TenantEntry, Trouble, Urgency
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.pools import Pool, pool_of
from wgmap_cluster.state.rows import (
    Mapping,
    Peer,
    Presence,
    Registration,
    Row,
    Tenant,
    Token,
    filter_rows,
)
from wgmap_cluster.state.state import State

SETTLE_S = 1.0
PEERS_PER_BATCH = 100  # Other requests are served between batches.
ENTRIES_PER_BATCH = 500  # likewise in a scan, which does far less for each peer
LOW_POOL_PERCENT = 10  # of its addresses are free
MIN_OUTAGE_HOSTS = 3  # that must be offline, as in the alert WgmapTenantOffline
ALL = "all"
ONLINE = "online"
OFFLINE = "offline"  # A host or device that was never heard, or is revoked, is neither.
NEVER_HEARD = "never heard"  # a host or device that is not revoked
GROUPS = "groups"  # those that are not revoked
HOSTS = "hosts"  # those that are not revoked
HOSTS_ONLINE = "hosts online"
HOSTS_OFFLINE = "hosts offline"
DEVICES = "devices"  # those that are not revoked
WITHOUT_DEADLINES = "without deadlines"  # a group's member that reports a release before 0.5
GATEWAY = "gateway"  # a group with a gateway key that is not revoked
UNHELD = "unheld"  # an active group without a holder, or whose holder is offline
MANAGED = "managed"  # the group and the two members that a shared gateway has in each tenant
UNMANAGED = "unmanaged"  # all other peers
# Groups and devices never register, so they are "active" in place of the first two.
PeerState: TypeAlias = Literal["registered", "enrolled", "active", "suspended", "revoked"]
PeerStatus: TypeAlias = Literal["online", "offline", "never_connected", "suspended", "revoked"]
_ListKey: TypeAlias = tuple[str, TenantId | None]  # a facet, and a tenant or None for the cluster
_PoolKey: TypeAlias = tuple[
    TenantId, PeerNumber
]  # a tenant, and a group or 0 for the pool of its hosts
_DIGITS = re.compile("[0-9]+")
_BY_ORDER = attrgetter("order")
# The fields of a tenant on which the entries of its peers depend.
_FIELDS_FOR_PEERS = attrgetter("pool", "overlay", "suspended", "placement")


def peer_state(state: State, peer: Peer) -> PeerState:
    """Return whether a peer is revoked, suspended, enrolled, registered or (no host) active."""
    if not state.is_active(peer):
        return "revoked" if peer.revoked else "suspended"
    if not peer.spec.is_host:
        return "active"
    registration = state.registrations.get(peer.number)
    return "registered" if registration and registration.ttl_minutes else "enrolled"


def peer_status(state: State, peer: Peer) -> PeerStatus:
    """Return a peer's one status: revoked, suspended, never connected, online or offline.

    A group is online while it has an active member that is not offline.
    """
    if not state.is_active(peer):
        return "revoked" if peer.revoked else "suspended"
    if peer.spec.as_group is not None:
        return "online" if state.online_holder(peer) else "offline"
    is_online = state.is_online(peer.number)
    if is_online is None:
        return "never_connected"
    return "online" if is_online else "offline"


@cache  # All entries of the index share one string.
def status_facet(status: PeerStatus, *, only_managed: bool = False) -> str:
    """Return the index key (facet) of the peers with a status, or only of shared gateways' ones."""
    return f"{MANAGED} status {status}" if only_managed else f"status {status}"


def tag_facet(tag: str) -> str:
    """Return the index key (facet) of the peers that have a tag, or a tag with this key."""
    return f"tag {tag}"


def group_facet(group: PeerNumber) -> str:
    """Return the index key (facet) of a group's members and devices, given its peer number."""
    return f"group {group}"


def search_text(*parts: str) -> bytes:
    """Return text in the form that searches compare: without case, and with composed accents.

    It is UTF-8, because in a string one wide character would quadruple the size of all others.
    """
    return unicodedata.normalize("NFC", " ".join(parts).casefold()).encode(errors="replace")


class SearchWords(list[bytes]):
    """The words of a search, the longest first. A text matches if it has them all, in any order."""

    def __init__(self, search: str) -> None:
        super().__init__(sorted(set(search_text(search).split()), key=len, reverse=True))

    def are_in(self, text: bytes) -> bool:
        """Return whether a ``search_text`` contains all words."""
        for word in self:  # noqa: SIM110  # With ``all``, a search would take twice as long.
            if word not in text:
                return False
        return True


def natural_order(name: str, tenant: TenantId) -> str:
    """Return a sort key that puts cpe-2 before cpe-10, and sorts equal names by tenant."""
    return f"{_DIGITS.sub(_sortable_number, name.lower())} {tenant:010}"


def _sortable_number(digits: re.Match[str]) -> str:
    """Rewrite digits in a name so that they sort by value. Leading zeros only break ties."""
    significant = digits[0].lstrip("0")
    return f"{len(significant):02}{significant}{len(digits[0]):02}"


@dataclass(slots=True, eq=False)
class FleetEntry:
    """A peer in the index's sorted lists. It is replaced if its sort key changes, else updated."""

    order: str
    peer: Peer
    text: bytes = b""  # the ``search_text`` of its name, tags and description
    facets: tuple[str, ...] = ()
    pool: _PoolKey = (DEFAULT_TENANT, NO_PEER)
    pool_used: int = 0
    last_seen_s: int | None = None  # the Unix time, if the peer is under HOSTS_OFFLINE


class PoolUsage(NamedTuple):
    """The number of peers that fit into an address pool, and how many more can be added."""

    tenant: TenantId
    capacity: int
    # For hosts it is too low if one peer's prefix lies inside another's. For devices it is too high
    # if the pool contains a prefix of a host or of another group.
    free: int

    @property
    def is_low(self) -> bool:
        """Whether the address pool is in use, and has few or no free addresses."""
        threshold = max(1, self.capacity * LOW_POOL_PERCENT // 100)
        return self.free < self.capacity and self.free <= threshold


class Fleet:
    """The index for listing and counting peers. Call ``settle`` first to reflect all changes."""

    def __init__(
        self,
        machine: Machine,
        measure: Callable[[TenantId], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """Create an empty index of the peers in ``machine``.

        ``measure`` charges a ``with`` block's CPU time to a tenant (``CpuMeter.measure``).
        """
        self._measure = measure
        self._machine = machine
        self._state: State | None = None  # the one that was indexed
        self._index = 0  # of the last command whose peers were marked
        self._overlay: tuple[PackedPrefix, ...] = ()
        # The tenants to rank again, each with its peers to index again, if any.
        self._dirty: dict[TenantId, dict[PeerNumber, None]] = {}
        self._entries: dict[PeerNumber, FleetEntry] = {}
        self._lists: dict[_ListKey, list[FleetEntry]] = {}  # None of them is empty.
        self._tenant_rows: dict[TenantId, Tenant] = {}  # with which their peers were last marked
        self._pools: dict[TenantId, Pool] = {}
        self._pool_used = Counter[_PoolKey]()
        self._last_seen: dict[TenantId, list[int]] = {}  # of each offline host, sorted; not empty
        self._token_names = SortedList()
        self.tenants = Rankings()  # It is replaced when the index is rebuilt.

    # Updates of the index.

    async def run(self) -> NoReturn:
        """Keep the index up to date with the state, until cancelled."""
        while True:
            await self.settle()
            await asyncio.sleep(SETTLE_S)

    async def settle(self, tenant: TenantId | None = None) -> None:
        """Index all pending changes, of one tenant or of all. Later changes are not awaited."""
        self._read_changes()
        entries = None
        while entries is not self._entries:  # The index may be rebuilt meanwhile.
            entries = self._entries
            await self._update_all_marked(tenant)
            await self._update_all_marked(tenant)  # An update may mark further peers.

    async def _update_all_marked(self, tenant: TenantId | None) -> None:
        work = 0  # since other requests were last served; many small tenants share a time slice
        for owner in list(self._dirty) if tenant is None else [tenant]:
            if owner not in self._dirty:
                continue
            numbers = list(self._dirty[owner])
            for start in range(0, len(numbers) or 1, PEERS_PER_BATCH):
                batch = numbers[start : start + PEERS_PER_BATCH]
                # A tenant's own request is measured as a whole.
                with self._measure(owner) if tenant is None and batch else nullcontext():
                    self._update_marked(owner, batch)
                work += 1 + len(batch)
                if work >= PEERS_PER_BATCH:
                    work = 0
                    await asyncio.sleep(0)
                    self._read_changes()

    def step(self, tenant: TenantId | None = None) -> None:
        """Index one batch of changed peers, of one tenant or of any, without yielding."""
        self._read_changes()
        left = PEERS_PER_BATCH
        for owner in list(islice(self._dirty, left)) if tenant is None else [tenant]:
            while left and owner in self._dirty:
                batch = list(islice(self._dirty[owner], left))
                self._update_marked(owner, batch)
                left -= len(batch)

    def _update_marked(self, tenant: TenantId, numbers: list[PeerNumber]) -> None:
        """Index these peers, except those that another request has indexed, and rank the tenant."""
        marked = self._dirty.get(tenant, {})
        for number in numbers:
            if number in marked:
                del marked[number]
                self._update(number)
        if not marked:
            self._dirty.pop(tenant, None)
        row = self._machine.state.tenant(tenant)
        self.tenants.put(tenant, self._rank(row) if row else None)

    def _mark_peers(self, tenant: TenantId, numbers: Iterable[PeerNumber]) -> None:
        self._dirty.setdefault(tenant, {}).update(dict.fromkeys(numbers))

    def _read_changes(self) -> None:
        state = self._machine.state
        if state is not self._state or state.cluster.overlay != self._overlay:
            self._rebuild(state)
        while self._index < self._machine.index:
            change = self._machine.changes.since(self._index, PEERS_PER_BATCH)
            if change is None:
                self._rebuild(state)
                return
            self._index = change.index
            self._mark(state, change.rows)

    def _rebuild(self, state: State) -> None:
        self._state = state
        self._index = self._machine.index
        self._overlay = state.cluster.overlay
        self._entries = {}
        self._lists.clear()
        self._tenant_rows = dict(state.tenants)
        self._pools.clear()
        self._pool_used.clear()
        self._last_seen.clear()
        self._token_names = SortedList(state.tokens)
        self.tenants = Rankings()
        self._dirty = {tenant: {} for tenant in (DEFAULT_TENANT, *state.tenants)}
        for tenant, names in state.names.items():
            self._mark_peers(tenant, names.values())

    def _mark(self, state: State, rows: Collection[Row]) -> None:
        for row in filter_rows(rows, (Peer, Registration, Presence)):
            entry = self._entries.get(row.key)
            # A peer that has moved changes the lists of two tenants.
            for peer in filter(None, (entry.peer if entry else None, state.peers.get(row.key))):
                self._mark_peers(peer.tenant, [peer.number])
        for row in filter_rows(rows, (Mapping,)):
            tenant, prefix = row.key
            owner = state.peers.get(state.enrolled_prefixes(tenant).get(prefix, NO_PEER))
            if owner is not None and owner.spec.as_group is not None:  # Its holder may be new.
                self._mark_peers(tenant, [owner.number])
        for row in filter_rows(rows, (Tenant,)):
            self._mark_tenant(state, row.key)
        for row in filter_rows(rows, (Token,)):
            self._token_names.discard(row.key)
            if row.key in state.tokens:
                self._token_names.add(row.key)

    def _mark_tenant(self, state: State, tenant: TenantId) -> None:
        """Queue a changed tenant for ranking, and its peers only if the change concerns them."""
        old = self._tenant_rows.pop(tenant, None)
        new = state.tenants.get(tenant)
        if new is not None:
            self._tenant_rows[tenant] = new
        is_same_for_peers = old and new and _FIELDS_FOR_PEERS(old) == _FIELDS_FOR_PEERS(new)
        self._pools.pop(tenant, None)
        self._mark_peers(tenant, () if is_same_for_peers else state.numbers_in(tenant))

    def _update(self, number: PeerNumber) -> None:
        peer = self._machine.state.peers.get(number)
        entry = self._entries.get(number)
        order = "" if peer is None else natural_order(peer.name, peer.tenant)
        self._mark_related(entry.peer if entry else None, peer)
        if entry is not None and entry.order != order:
            self._reindex(entry, (), entry.pool, 0)
            del self._entries[number]
        if peer is None:
            return
        entry = self._entries.setdefault(number, FleetEntry(order, peer))
        entry.peer = peer
        entry.text = search_text(peer.name, *peer.spec.tags, peer.spec.description, peer.spec.owner)
        self._reindex(entry, tuple(self._facets(peer)), *self._count_used(peer))

    def _mark_related(self, old: Peer | None, new: Peer | None) -> None:
        """Queue for reindexing the groups a host joins or leaves, and changed pools' devices."""
        for peer in (old, new):
            if peer is not None and peer.spec.is_host and peer.spec.group:
                self._mark_peers(peer.tenant, [peer.spec.group])
        if old is not None and new is not None and old.spec.pools != new.spec.pools:
            self._mark_peers(new.tenant, self._machine.state.groups.devices(new.number))

    def _facets(self, peer: Peer) -> Iterator[str]:
        state = self._machine.state
        yield from (ALL, peer_state(state, peer), peer.spec.kind)
        yield from map(tag_facet, peer.spec.tag_filters())
        if peer.spec.group:
            yield group_facet(peer.spec.group)
            if peer.is_active and peer.report and re.match(r"0\.[0-4]\.", peer.report.version):
                yield WITHOUT_DEADLINES
        is_own = not state.is_managed(peer)
        status = peer_status(state, peer)
        yield status_facet(status)
        yield from (UNMANAGED,) if is_own else (MANAGED, status_facet(status, only_managed=True))
        if peer.revoked:
            return
        is_online = state.is_online(peer.number)
        if is_online is not None:
            yield ONLINE if is_online else OFFLINE
        else:
            yield GROUPS if peer.spec.as_group else NEVER_HEARD
        # A shared gateway has alerts of its own, and must not raise or hide those of its tenants.
        if is_own and peer.spec.is_host:
            yield HOSTS
            if is_online is not None:
                yield HOSTS_ONLINE if is_online else HOSTS_OFFLINE
        if peer.spec.is_device:
            yield DEVICES
        if peer.spec.pools:
            yield GATEWAY
        if (
            is_own
            and peer.spec.as_group
            and state.is_active(peer)
            and not state.online_holder(peer)
        ):
            yield UNHELD

    def _count_used(self, peer: Peer) -> tuple[_PoolKey, int]:
        """Return the address pool that a peer draws from, and how much of it the peer uses."""
        group = self._machine.state.group_of(peer) if peer.spec.is_device else None
        pool = self._pool(peer.tenant) if group is None else Pool.of(group.spec.pools)
        used = 0 if peer.revoked else pool.count_used(peer.spec.prefixes)
        return (peer.tenant, group.number if group else NO_PEER), used

    def _reindex(
        self, entry: FleetEntry, facets: tuple[str, ...], pool: _PoolKey, pool_used: int
    ) -> None:
        """Move a peer to the index's lists for these keys (facets), and update its pool's usage."""
        tenant = entry.peer.tenant
        for key in product(set(entry.facets).difference(facets), (tenant, None)):
            entries = self._lists[key]
            # While a name moves to another peer, two entries may have the same order.
            del entries[entries.index(entry, bisect_left(entries, entry.order, key=_BY_ORDER))]
            if not entries:
                del self._lists[key]
        for key in product(set(facets).difference(entry.facets), (tenant, None)):
            insort(self._lists.setdefault(key, []), entry, key=_BY_ORDER)
        self._pool_used[entry.pool] -= entry.pool_used
        if not self._pool_used[entry.pool]:  # The numbers of groups are never used again.
            del self._pool_used[entry.pool]
        if pool_used:
            self._pool_used[pool] += pool_used
        self._index_last_seen(entry, is_offline=HOSTS_OFFLINE in facets)
        entry.facets = facets
        entry.pool = pool
        entry.pool_used = pool_used

    def _index_last_seen(self, entry: FleetEntry, *, is_offline: bool) -> None:
        tenant = entry.peer.tenant
        if entry.last_seen_s is not None:
            times = self._last_seen[tenant]
            del times[bisect_right(times, entry.last_seen_s) - 1]
            if not times:
                del self._last_seen[tenant]
            entry.last_seen_s = None
        if is_offline:
            entry.last_seen_s = self._machine.state.presence[entry.peer.number].seen_s
            insort(self._last_seen.setdefault(tenant, []), entry.last_seen_s)

    def _rank(self, row: Tenant) -> TenantEntry:
        """Return a tenant's entry for the lists of tenants, from its peers as they are indexed."""
        state = self._machine.state
        number = row.number
        pool = self.pool_usage(number)
        ranks = (  # as in ``rankings.ORDERS``
            int(number != DEFAULT_TENANT),
            -state.own_peer_count(number),
            -self.count(HOSTS_OFFLINE, number),
            -self.count_unmanaged("offline", number),
            pool.free,
        )
        placement = row.placement
        return TenantEntry(
            row,
            natural_order(row.name, DEFAULT_TENANT),
            search_text(row.name, row.description),
            ranks,
            tuple(self._troubles(number, pool)),
            (placement.gateway, serving_seat(state, row, placement)) if placement else None,
        )

    def _troubles(self, tenant: TenantId, pool: PoolUsage) -> Iterator[tuple[Trouble, Urgency]]:
        state = self._machine.state
        times = self._last_seen.get(tenant)
        if times:
            # Those that can raise an alert come first, and of them the latest. Otherwise hosts that
            # were switched off long ago would hide a new outage.
            outage_s = self.outage_time(tenant)
            yield "hosts_offline", (1, -times[-1]) if outage_s is None else (0, -outage_s)
        if self.count(UNHELD, tenant):
            # Likewise: a group loses its holder when a host goes offline, and many never had one.
            yield "group_unheld", (-times[-1] if times else 0,)
        if pool.is_low:
            yield "pool_low", (pool.free,)
        if state.signed_counts[tenant] and state.unsigned_count(tenant):
            yield "peers_unsigned", ()

    def _pool(self, tenant: TenantId) -> Pool:
        if tenant not in self._pools:
            self._pools[tenant] = pool_of(self._machine.state, tenant)
        return self._pools[tenant]

    # Queries. A tenant of None stands for all tenants.

    def count(self, facet: str, tenant: TenantId | None = None) -> int:
        """Return the number of peers under an index key (facet), such as a tag or a status."""
        return len(self._lists.get((facet, tenant), ()))

    def count_unmanaged(self, status: PeerStatus, tenant: TenantId | None = None) -> int:
        """Return the number of peers with a status, without the peers of shared gateways."""
        managed = self.count(status_facet(status, only_managed=True), tenant)
        return self.count(status_facet(status), tenant) - managed

    def outage_time(self, tenant: TenantId) -> int | None:
        """Return the last Unix time at which a tenant had twice as many hosts online as now.

        It is estimated from when its offline hosts were last seen. The result is None unless half
        of its hosts, and at least MIN_OUTAGE_HOSTS, are offline.
        """
        times = self._last_seen.get(tenant, ())
        online = self.count(HOSTS_ONLINE, tenant)
        return times[-max(online, 1)] if len(times) >= max(online, MIN_OUTAGE_HOSTS) else None

    def maybe_unserved(self, gateway: str, absent_seats: Iterable[int]) -> Iterable[TenantId]:
        """Return a shared gateway's tenants that no seat serves, or only one of ``absent_seats``.

        The result may have any other tenants too, because those that await indexing are included.
        """
        self._read_changes()
        slots = self._machine.state.slots_of(gateway)
        if len(self._dirty) >= len(slots):
            return slots.values()
        return [*self._dirty, *self.tenants.served_from(gateway, (NO_SEAT, *absent_seats))]

    def token_names(self, after: str, limit: int) -> list[str]:
        """Return the sorted names of the API tokens that follow a name. They need no ``settle``."""
        self._read_changes()
        return list(islice(self._token_names.irange(after, inclusive=(False, True)), limit))

    def first(self, facet: str, tenant: TenantId | None, limit: int) -> list[Peer]:
        """Return the first few peers under an index key (facet), as they were last indexed."""
        return [entry.peer for entry in self._lists.get((facet, tenant), [])[:limit]]

    async def select(self, facets: Collection[str], tenant: TenantId | None) -> list[FleetEntry]:
        """Return the sorted entries of the peers that are under all these index keys (facets).

        The list may be the index's own, which changes at the next ``await``.
        """
        rarest = min(facets, key=lambda facet: self.count(facet, tenant), default=ALL)
        entries = self._lists.get((rarest, tenant), [])
        for facet in set(facets) - {rarest}:
            entries = await narrow(entries, partial(_with_facet, facet))
        return entries

    def select_among(
        self, numbers: Iterable[PeerNumber], facets: Collection[str], tenant: TenantId | None
    ) -> list[FleetEntry]:
        """Return the sorted entries of the given peers that are under all the index keys (facets).

        Unknown peers are skipped.
        """
        entries = (
            entry
            for entry in filter(None, map(self._entries.get, set(numbers)))
            if tenant in (None, entry.peer.tenant) and set(facets).issubset(entry.facets)
        )
        return sorted(entries, key=_BY_ORDER)

    def pool_usage(self, tenant: TenantId) -> PoolUsage:
        """Return how full a tenant's pool is."""
        capacity = self._pool(tenant).capacity
        return PoolUsage(tenant, capacity, max(0, capacity - self._pool_used[tenant, NO_PEER]))

    def device_pool_usage(self, group: Peer) -> PoolUsage:
        """Return how full a group's pools are. Without a gateway key the capacity is 0."""
        pools = group.spec.pools
        pool = Pool.of(pools)
        own = tuple(prefix for prefix in group.spec.prefixes if prefix not in pools)
        used = pool.count_used(own) + self._pool_used[group.tenant, group.number]
        return PoolUsage(group.tenant, pool.capacity, max(0, pool.capacity - used))

    def low_pools(self, tenant: TenantId | None, limit: int) -> list[PoolUsage]:
        """Return the hosts' address pools with few or no free addresses, most exhausted first."""
        tenants = self.tenants.worst("pool_low", limit) if tenant is None else [tenant]
        return [usage for usage in map(self.pool_usage, tenants) if usage.is_low]


def entries_after(entries: list[FleetEntry], order: str) -> Iterator[FleetEntry]:
    """Iterate over a sorted list of peers, from the first after a key of ``natural_order``."""
    start = bisect_right(entries, order, key=_BY_ORDER)
    return map(entries.__getitem__, range(start, len(entries)))


async def narrow(
    entries: list[FleetEntry], keep: Callable[[list[FleetEntry]], list[FleetEntry]]
) -> list[FleetEntry]:
    """Filter a sorted list in batches, between which other requests are served.

    The result may have peers that were deleted or moved meanwhile. ``keep`` gets a whole batch,
    because a call for each entry would double the time.
    """
    kept: list[FleetEntry] = []
    start = 0
    while batch := entries[start : start + ENTRIES_PER_BATCH]:
        kept += keep(batch)
        await asyncio.sleep(0)
        start = bisect_right(entries, batch[-1].order, key=_BY_ORDER)  # The list may have changed.
    return kept


def _with_facet(facet: str, entries: list[FleetEntry]) -> list[FleetEntry]:
    return [entry for entry in entries if facet in entry.facets]
