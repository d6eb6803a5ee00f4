"""Sorted lists of tenants, so that a page, or the worst few, cost the same in any cluster.

Every tenant is in the list of each *order* of ``/v1/tenants``. It is in the list of a *trouble*
only while it has that trouble, and then once, so no tenant can crowd others out of such a list.
``Fleet`` computes the entries, and is the only writer.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Literal, NamedTuple, TypeAlias, get_args

from sortedcontainers import SortedList

from wgmap.identifiers import TenantId
from wgmap_cluster.state.rows import Tenant

TenantState: TypeAlias = Literal["active", "suspended", "deleting"]
TenantOrder: TypeAlias = Literal["name", "peers", "offline", "offline_peers", "pool_free"]
Trouble: TypeAlias = Literal["hosts_offline", "group_unheld", "pool_low", "peers_unsigned"]
Position: TypeAlias = tuple[int, str]  # in an order: a tenant's rank, and then its sortable name
Urgency: TypeAlias = tuple[int, ...]  # of a trouble; the lowest comes first
GatewaySeat: TypeAlias = tuple[str, int]  # a shared gateway's name, and a seat or NO_SEAT
NO_SEAT = 0
STATES: tuple[TenantState, ...] = get_args(TenantState)
ORDERS: tuple[TenantOrder, ...] = get_args(TenantOrder)
TROUBLES: tuple[Trouble, ...] = get_args(Trouble)


def tenant_state(row: Tenant) -> TenantState:
    """Return whether a tenant is active, suspended, or being deleted."""
    return "deleting" if row.deleting else "suspended" if row.suspended else "active"


class TenantEntry(NamedTuple):
    """A tenant as it was last indexed. Entries are replaced, so a scan can keep them."""

    row: Tenant
    sortable_name: str
    text: bytes  # the ``search_text`` of its name and description
    ranks: tuple[int, ...]  # one for each of ORDERS; the lowest comes first
    troubles: tuple[tuple[Trouble, Urgency], ...]
    served_from: GatewaySeat | None  # None if it is on no shared gateway

    def position(self, order: TenantOrder) -> Position:
        """Return the tenant's sort key in an order."""
        return self.ranks[ORDERS.index(order)], self.sortable_name


class Rankings:
    """The entries of all tenants, and the sorted lists of them."""

    def __init__(self) -> None:
        self.entries: dict[TenantId, TenantEntry] = {}
        self._numbers = SortedList()
        # Each item is a sort key that ends with the tenant's number. An order has a list for each
        # state, so that a filter by state needs no scan.
        self._lists = defaultdict[object, SortedList](SortedList)

    def put(self, number: TenantId, new: TenantEntry | None) -> None:
        """Add or replace a tenant's entry, or with None remove it."""
        old = self.entries.get(number)
        if old == new:
            return
        before = set(_items(old)) if old else set()
        after = set(_items(new)) if new else set()
        for name, item in before - after:
            self._lists[name].remove(item)
        for name, item in after - before:
            self._lists[name].add(item)
        if new is None:
            del self.entries[number]
            self._numbers.remove(number)
            return
        if old is None:
            self._numbers.add(number)
        self.entries[number] = new

    def count(self, state: TenantState | None) -> int:
        """Count the tenants in a state, or with None all."""
        return len(self.entries if state is None else self._lists["name", state])

    def in_order(
        self, order: TenantOrder, state: TenantState | None = None, after: Position | None = None
    ) -> Iterator[TenantEntry]:
        """Iterate over the tenants in a state, or all, that follow a position. Do not await."""
        start = None if after is None else (*after, float("inf"))
        lists = (self._lists[order, each] for each in STATES if state in (None, each))
        merged = heapq.merge(*(items.irange(start) for items in lists))
        return (self.entries[item[-1]] for item in merged)

    def numbers_from(self, first: int, limit: int) -> list[TenantId]:
        """Return the lowest numbers of tenants, from ``first`` on."""
        return list(islice(self._numbers.irange(first), limit))

    def count_with(self, trouble: Trouble) -> int:
        """Count the tenants that have a trouble."""
        return len(self._lists[trouble])

    def worst(self, trouble: Trouble, limit: int) -> list[TenantId]:
        """Return the tenants that have a trouble, the most urgent first."""
        return [item[-1] for item in self._lists[trouble].islice(0, limit)]

    def served_from(self, gateway: str, seats: Iterable[int]) -> list[TenantId]:
        """Return the tenants that these seats of a gateway serve; with NO_SEAT, that none does."""
        return [item[-1] for seat in seats for item in self._lists.get(("seat", gateway, seat), ())]


def _items(entry: TenantEntry) -> Iterator[tuple[object, tuple[object, ...]]]:
    """Yield the name of each list that has a tenant, and the tenant's item in that list."""
    number = entry.row.number
    state = tenant_state(entry.row)
    for order, rank in zip(ORDERS, entry.ranks, strict=True):
        yield (order, state), (rank, entry.sortable_name, number)
    for trouble, urgency in entry.troubles:
        yield trouble, (*urgency, number)
    if entry.served_from:
        yield ("seat", *entry.served_from), (number,)
