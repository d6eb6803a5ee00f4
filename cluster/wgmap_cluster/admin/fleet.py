"""The index of all peers for operators: their order, who is online, and how full the pools are.

Each instance has a sorted list of its peers for each *facet*: a state, a tag, online or offline. A
page is a slice of such lists, so its cost does not depend on the size of the fleet. Only a search,
or a combination of facets, reads a whole list.

The index is computed from the tables and from the replica's ``Presence``, and follows both.
"""

import asyncio
import heapq
import re
from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Literal, NamedTuple, NoReturn, TypeAlias

from wgmap.clock import now
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.pools import Pool, pool_of
from wgmap_cluster.state.rows import Instance, Peer, Registration, Row, Tombstone, filter_rows
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import Presence

# Agents send a keepalive every 25 s. The replica reads its device at least every 25 s, and SWEEP_S
# follows, so a host that has gone is offline within three minutes.
OFFLINE_AFTER_S = 140.0
SWEEP_S = 5.0
PEERS_PER_TURN = 500  # Then other requests are served.
LOW_POOL_PERCENT = 10  # of its addresses are free
ALL = "all"
ONLINE = "online"
OFFLINE = "offline"  # A revoked peer is neither.
PeerState: TypeAlias = Literal["registered", "enrolled", "suspended", "revoked"]
_DIGITS = re.compile("[0-9]+")
_BY_ORDER = attrgetter("order")


def peer_state(state: State, peer: Peer) -> PeerState:
    """Return a peer's state, which is also one of its facets."""
    if not peer.is_active:
        return "revoked" if peer.revoked else "suspended"
    registration = state.registrations.get(peer.number)
    return "registered" if registration and registration.ttl_minutes else "enrolled"


def tag_facet(tag: str) -> str:
    """Return the facet of the peers that have a tag, or a tag with this key."""
    return f"tag {tag}"


def natural_order(name: str, instance: int) -> str:
    """Return a sort key that puts cpe-2 before cpe-10, and sorts equal names by instance."""
    padded = _DIGITS.sub(lambda digits: f"0{len(digits[0]):02}{digits[0]}", name.lower())
    return f"{padded} {instance:010}"


class Entry(NamedTuple):
    """A peer in the sorted lists."""

    order: str
    text: str  # the name and the tags in lower case, for searches
    number: int


class _Indexed(NamedTuple):
    """What the index holds about a peer, to be taken out again when the peer changes."""

    peer: Peer
    entry: Entry
    facets: tuple[str, ...]
    pool_used: int


class PoolUsage(NamedTuple):
    """The number of hosts that fit into an instance's pool, and how many more can join."""

    instance: int
    capacity: int
    free: int  # too low if one peer's prefix lies inside another's

    @property
    def is_low(self) -> bool:
        """Whether the pool is in use, and empty or nearly so."""
        threshold = max(1, self.capacity * LOW_POOL_PERCENT // 100)
        return self.free < self.capacity and self.free <= threshold


class Fleet:
    """The index. Call ``settle`` before a query that must reflect all changes."""

    def __init__(self, machine: Machine, presence: Callable[[], Presence]) -> None:
        """``presence`` returns the replica's last report."""
        self._machine = machine
        self._presence = presence
        self._last_presence: Presence | None = None
        self._heard_at: dict[int, float] = {}  # by peer number
        self._state: State | None = None  # the one that was indexed
        self._index = 0  # of the last command whose peers were marked
        self._clock = 0.0  # the replicated clock, and when it reached that value here
        self._clock_at = now()
        self._overlay: tuple[bytes, ...] = ()
        self._dirty: dict[int, None] = {}  # peers to index again, the next one last
        self._indexed: dict[int, _Indexed] = {}
        self._lists: dict[str, dict[int, list[Entry]]] = defaultdict(dict)  # by facet and instance
        self._pools: dict[int, Pool] = {}
        self._pool_used = Counter[int]()

    # Following.

    async def run(self) -> NoReturn:
        """Follow the changes, and find the peers that have come or gone, until cancelled."""
        while True:
            await self.sweep()
            await asyncio.sleep(SWEEP_S)

    async def sweep(self) -> None:
        """Compare every peer's facet with the time at which it was last heard."""
        await self.settle()
        numbers = self._machine.state.peer_numbers()
        while batch := list(islice(numbers, PEERS_PER_TURN)):
            for indexed in filter(None, map(self._indexed.get, batch)):
                if (ONLINE in indexed.facets) != self._is_heard(indexed.peer):
                    self._dirty[indexed.peer.number] = None
            await asyncio.sleep(0)
        await self.settle()

    async def settle(self) -> None:
        """Index all changes so far."""
        while self.step():  # noqa: ASYNC110  # It works, and waits for nothing.
            await asyncio.sleep(0)

    def step(self) -> bool:
        """Index a few changed peers, and return whether more are waiting."""
        self._read_presence()
        self._read_changes()
        for _ in range(min(PEERS_PER_TURN, len(self._dirty))):
            self._update(self._dirty.popitem()[0])
        return bool(self._dirty)

    def _read_presence(self) -> None:
        presence = self._presence()
        if presence is not self._last_presence:
            self._last_presence = presence
            peers = array("q", presence.peers)
            self._heard_at = dict(zip(peers, array("d", presence.heard_at), strict=True))

    def _read_changes(self) -> None:
        state = self._machine.state
        if state.cluster.clock != self._clock:
            self._clock = state.cluster.clock
            self._clock_at = now()
        if state is not self._state or state.cluster.overlay != self._overlay:
            self._start_again(state)
        while self._index < self._machine.index:
            change = self._machine.changes.since(self._index, PEERS_PER_TURN)
            if change is None:
                self._start_again(state)
                return
            self._index = change.index
            self._mark(state, change.rows)

    def _start_again(self, state: State) -> None:
        self._state = state
        self._index = self._machine.index
        self._overlay = state.cluster.overlay
        self._indexed = {}
        self._lists.clear()
        self._pools.clear()
        self._pool_used.clear()
        # In this order each insertion into a list is an append.
        peers = sorted(
            state.peers.values(),
            key=lambda row: natural_order(row.name, row.instance),
            reverse=True,
        )
        self._dirty = dict.fromkeys(peer.number for peer in peers)

    def _mark(self, state: State, rows: Collection[Row]) -> None:
        for row in filter_rows(rows, (Peer, Registration)):
            self._dirty[row.key] = None
        for row in filter_rows(rows, (Instance,)):
            former = self._pools.pop(row.key, None)
            if not isinstance(row, Tombstone) and former != self._pool(row.key):
                self._dirty |= dict.fromkeys(state.names.get(row.key, {}).values())

    def _update(self, number: int) -> None:
        old = self._indexed.pop(number, None)
        peer = self._machine.state.peers.get(number)
        new = None if peer is None else self._describe(peer)
        kept = set[str]()
        if old and new and old.entry == new.entry:
            kept = set(old.facets).intersection(new.facets)
        if old is not None:
            self._pool_used[old.peer.instance] -= old.pool_used
            for facet in set(old.facets) - kept:
                self._remove(facet, old)
        if new is not None:
            self._indexed[number] = new
            self._pool_used[new.peer.instance] += new.pool_used
            for facet in set(new.facets) - kept:
                insort(self._lists[facet].setdefault(new.peer.instance, []), new.entry)

    def _remove(self, facet: str, indexed: _Indexed) -> None:
        by_instance = self._lists[facet]
        entries = by_instance[indexed.peer.instance]
        del entries[bisect_left(entries, indexed.entry)]
        if not entries:
            del by_instance[indexed.peer.instance]
        if not by_instance:
            del self._lists[facet]

    def _describe(self, peer: Peer) -> _Indexed:
        text = " ".join((peer.name, *peer.spec.tags)).lower()
        entry = Entry(natural_order(peer.name, peer.instance), text, peer.number)
        facets = (
            ALL,
            peer_state(self._machine.state, peer),
            *map(tag_facet, peer.spec.tag_filters()),
        )
        if peer.revoked:
            return _Indexed(peer, entry, facets, 0)
        presence = ONLINE if self._is_heard(peer) else OFFLINE
        pool_used = self._pool(peer.instance).count_used(peer.spec.prefixes)
        return _Indexed(peer, entry, (*facets, presence), pool_used)

    def _pool(self, instance: int) -> Pool:
        if instance not in self._pools:
            self._pools[instance] = pool_of(self._machine.state, instance)
        return self._pools[instance]

    def _is_heard(self, peer: Peer) -> bool:
        age_s = self.last_seen_s(peer)
        return not peer.revoked and age_s is not None and age_s < OFFLINE_AFTER_S

    # Queries. An instance of None stands for all instances.

    def last_seen_s(self, peer: Peer) -> float | None:
        """Return the time since a peer last reached this server or renewed at any; None: never."""
        time = now()
        ages = []
        if (heard_at := self._heard_at.get(peer.number)) is not None:
            ages.append(time - heard_at)
        if (registration := self._machine.state.registrations.get(peer.number)) is not None:
            # The replicated clock stops without a leader, and the age must not.
            ages.append(self._clock + time - self._clock_at - registration.seen)
        return max(0.0, min(ages)) if ages else None

    def is_online(self, peer: Peer) -> bool:
        """Return whether a peer is online, in agreement with the lists."""
        indexed = self._indexed.get(peer.number)
        if indexed is None or peer.number in self._dirty:
            return self._is_heard(peer)
        return ONLINE in indexed.facets

    def count(self, facet: str, instance: int | None = None) -> int:
        """Return the number of peers with a facet."""
        return sum(map(len, self._lists_of(facet, instance)))

    def select(self, facets: Collection[str], instance: int | None) -> list[list[Entry]]:
        """Return sorted lists that together hold the peers with all these facets.

        The lists may be the index's own, so they are valid only until the next ``await``.
        """
        rarest = min(facets, key=lambda facet: self.count(facet, instance), default=ALL)
        lists = self._lists_of(rarest, instance)
        for facet in set(facets) - {rarest}:
            lists = [
                [entry for entry in entries if facet in self._indexed[entry.number].facets]
                for entries in lists
            ]
        return lists

    def _lists_of(self, facet: str, instance: int | None) -> list[list[Entry]]:
        by_instance = self._lists.get(facet, {})
        return list(by_instance.values()) if instance is None else [by_instance.get(instance, [])]

    def pool_usage(self, instance: int) -> PoolUsage:
        """Return how full an instance's pool is."""
        capacity = self._pool(instance).capacity
        return PoolUsage(instance, capacity, max(0, capacity - self._pool_used[instance]))

    def low_pools(self, instance: int | None = None) -> list[PoolUsage]:
        """Return the pools that are empty or nearly so, the emptiest first."""
        instances = list(+self._pool_used) if instance is None else [instance]
        low = (usage for usage in map(self.pool_usage, instances) if usage.is_low)
        return sorted(low, key=attrgetter("free", "instance"))


def entries_after(lists: Iterable[list[Entry]], order: str) -> Iterator[Entry]:
    """Merge sorted lists, starting after a ``natural_order``."""
    tails = (
        map(entries.__getitem__, range(bisect_right(entries, order, key=_BY_ORDER), len(entries)))
        for entries in lists
    )
    return heapq.merge(*tails)
