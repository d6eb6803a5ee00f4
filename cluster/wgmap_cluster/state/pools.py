"""Address pools, from which joining hosts and new devices get their overlay addresses.

The ranges of each family form one sequence, whose addresses are numbered from 1. A host gets the
address of the same *host number* in each family, so the smaller family limits the pool.
"""

from collections.abc import Callable, Generator
from typing import NamedTuple, TypeAlias, TypeVar

from wgmap.identifiers import PackedPrefix, TenantId
from wgmap_cluster.state.commands import Reason, RefusedError
from wgmap_cluster.state.prefixes import Prefixes, count_from, nth_host, overlaps, size
from wgmap_cluster.state.rows import Allocation, Place
from wgmap_cluster.state.state import State

STEPS_PER_SLICE = 64  # of a search, between two of its pauses
MAX_HOSTS = 1 << 53  # so that JSON and the rows hold every host number exactly
Result = TypeVar("Result")
Search: TypeAlias = Generator[None, None, Result]  # It yields after each time slice.


class Pool(NamedTuple):
    """A tenant's address ranges, by IP family. The family with the fewest addresses comes first."""

    families: tuple[Prefixes, ...]

    @classmethod
    def of(cls, ranges: Prefixes) -> "Pool":
        """Return the pool that consists of these ranges."""
        lengths = sorted({len(prefix) for prefix in ranges})
        families = (
            tuple(prefix for prefix in ranges if len(prefix) == length) for length in lengths
        )
        return cls(tuple(sorted(families, key=_capacity)))

    @property
    def capacity(self) -> int:
        """The number of hosts for which the pool has addresses."""
        return min(_capacity(self.families[0]), MAX_HOSTS) if self.families else 0

    def count_used(self, prefixes: Prefixes) -> int:
        """Return how many of the pool's host addresses a peer with these prefixes uses up."""
        ranges = self.families[0] if self.families else ()
        return sum(
            min(size(prefix), _usable(pool_range))
            for prefix in prefixes
            for pool_range in ranges
            if overlaps(prefix, pool_range)
        )


class Numbering(NamedTuple):
    """The address allocator of a pool: ``search`` finds a free address, and ``take`` claims it."""

    pool: Pool
    last: int  # the number that was assigned last
    count_taken: Callable[
        [PackedPrefix], int
    ]  # how many addresses are taken, from the given one on

    def search(self) -> Search[int]:
        """Return a position in the address pool that is free in each IP family, or 0 if none is.

        It starts after the last one assigned, so a freed address is reused only after all others.
        """
        capacity = self.pool.capacity
        skipped = 0
        while True:
            for _ in range(STEPS_PER_SLICE):
                if skipped >= capacity:
                    return 0
                number = (self.last + skipped) % capacity + 1
                taken = self._count_taken_numbers(number)
                if not taken:
                    return number
                skipped += min(taken, capacity + 1 - number)
            yield

    def take(self, found: int, if_full: str) -> tuple[Prefixes, int]:
        """Return a free address of each IP family, and their position in the pool.

        The position is ``found``, from an earlier ``search``. If a concurrent join has taken it,
        the one after the last assigned position is tried. Raises RefusedError if neither is free.
        """
        for number in (found, self.last + 1):
            if 0 < number <= self.pool.capacity and not self._count_taken_numbers(number):
                addresses = (_locate(ranges, number)[0] for ranges in self.pool.families)
                return tuple(sorted(addresses)), number
        raise RefusedError(Reason.RACED) if found else RefusedError(Reason.LIMIT, if_full)

    def _count_taken_numbers(self, first: int) -> int:
        located = (_locate(ranges, first) for ranges in self.pool.families)
        return max(min(self.count_taken(address), left) for address, left in located)


def pool_of(state: State, tenant: TenantId) -> Pool:
    """Return a tenant's address pool: the configured one, or else the default from its overlay."""
    row = state.tenant(tenant)
    ranges = row.pool if row else ()
    return Pool.of(ranges or default_ranges(state.overlay(tenant)))


def default_ranges(overlay: Prefixes) -> Prefixes:
    """Return the default pool: the overlay's first prefix of each family. Others are often LANs."""
    return tuple({len(prefix): prefix for prefix in reversed(overlay)}.values())


def host_numbering(state: State, tenant: TenantId) -> Numbering:
    """Return the address allocator for the hosts that join a tenant."""
    return Numbering(
        pool_of(state, tenant),
        state.allocations.get(tenant, Allocation(tenant, 0)).last,
        lambda address: _count_taken(state, (tenant, address)),
    )


def _usable(pool_range: PackedPrefix) -> int:
    """Count a range's addresses without the first and the last, which IPv4 reserves."""
    return max(size(pool_range) - 2, 0)


def _capacity(ranges: Prefixes) -> int:
    return sum(map(_usable, ranges))


def _locate(ranges: Prefixes, number: int) -> tuple[PackedPrefix, int]:
    """Return the pool's Nth address, and how many addresses its range has from there on."""
    for pool_range in ranges:
        if number <= _usable(pool_range):
            return nth_host(pool_range, number), _usable(pool_range) + 1 - number
        number -= _usable(pool_range)
    raise AssertionError("a host number beyond the capacity")


def _count_taken(state: State, host: Place) -> int:
    """Count the addresses from a given one to the end of its enrolled prefix; 0 if it is free."""
    (_, enrolled), owner = state.owner(host)
    return count_from(host[1], enrolled) if owner else 0
