"""Peers and mappings a page at a time: somebody looks for one among a hundred thousand.

A page is one walk over the table, with a rest every few hundred rows: other requests have their
turn meanwhile. What changes during the walk may or may not be seen.
"""

import asyncio
import contextlib
import ipaddress
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeAlias, TypeVar

from pydantic import Field

from wgmap.addresses import prefix_to_bytes
from wgmap.errors import ConfigError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.requests import InstanceNumber
from wgmap_cluster.admin.views import MappingView, PeerView, mapping_view, peer_name, peer_view
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import overlaps
from wgmap_cluster.state.rows import Mapping, Peer, Place

PAGE = 100
REST_ROWS = 500  # walked before others get their turn: about a millisecond
R = TypeVar("R")
V = TypeVar("V")
Order: TypeAlias = Callable[[Any], Any]

Search: TypeAlias = Annotated[
    str, Field(max_length=100, description="A part of a name, an address or prefix, or a key.")
]
Cursor: TypeAlias = Annotated[
    str, Field(max_length=200, description="The last row of the previous page.")
]
RowLimit: TypeAlias = Annotated[int, Field(ge=1, le=1000, description="Maximum number of rows.")]
PeerState: TypeAlias = Literal["registered", "enrolled", "revoked"]


class Page(NamedTuple, Generic[V]):
    """Some rows; ``total``: how many there are with all pages together."""

    rows: list[V]
    total: int
    after: str | None = None  # the cursor of the last row, where more follow


class Term:
    """What is searched for: a prefix, an address, a key, or a part of a name."""

    def __init__(self, text: str) -> None:
        """Read it in every way that it can be read."""
        text = text.strip()
        self._text = text.lower()
        self._prefix = self._address = self._key = None
        with contextlib.suppress(ValueError):
            network = ipaddress.ip_network(text, strict=False)
            self._prefix = prefix_to_bytes(network)
            self._address = None if "/" in text else network.network_address.packed
        with contextlib.suppress(ValueError):
            self._key = bytes(PublicKey.parse(text))

    def finds(
        self, name: str, prefixes: Iterable[bytes], key: bytes, addresses: Collection[bytes | None]
    ) -> bool:
        """Say whether it is in a row that has these."""
        return (
            self._text in name.lower()
            or self._key == key
            or self._address in addresses
            or (self._prefix is not None and any(overlaps(self._prefix, one) for one in prefixes))
        )


class Browser:
    """Reads the tables of this server."""

    def __init__(self, machine: Machine) -> None:
        """Read the machine's state, as it is when asked."""
        self._machine = machine

    async def peers(
        self,
        search: Search = "",
        state: PeerState | None = None,
        instance: InstanceNumber | None = None,
        after: Cursor | None = None,
        limit: RowLimit | None = None,
    ) -> Page[PeerView] | Iterator[PeerView]:
        """List peers in the order of their names: all of them, or with any parameter a page."""
        rows, name = self._machine.state.peers.values(), attrgetter("name")
        if not search and all(one is None for one in (state, instance, after, limit)):
            # One by one, as they are then: a change meanwhile does no harm.
            return (peer_view(row, self._machine.state) for row in sorted(rows, key=name))
        term, limit = Term(search), limit or PAGE

        def matches(row: Peer) -> bool:
            return (
                instance in (None, row.instance)
                and (state is None or self._state(row) == state)
                and term.finds(row.name, row.prefixes, row.control_key, (row.control_address,))
            )

        found, total = await _walk(rows, matches, name, after, limit)
        views = [peer_view(row, self._machine.state) for row in found[:limit]]
        return Page(views, total, views[-1]["name"] if len(found) > len(views) else None)

    def _state(self, row: Peer) -> PeerState:
        registration = self._machine.state.registrations.get(row.number)
        registered = registration is not None and registration.ttl_minutes > 0
        return "revoked" if row.revoked else "registered" if registered else "enrolled"

    async def mappings(
        self,
        search: Search = "",
        instance: InstanceNumber | None = None,
        after: Cursor | None = None,
        limit: Annotated[
            int, Field(ge=0, le=1000, description="Maximum number of rows; 0: all.")
        ] = PAGE,
    ) -> Page[MappingView] | Iterator[MappingView]:
        """List a page of mappings, or all, in the order of their addresses."""
        state, term = self._machine.state, Term(search)

        def matches(row: Mapping) -> bool:
            addresses = [one.address for one in row.locators]
            return instance in (None, row.instance) and term.finds(
                peer_name(state, row.peer), (row.prefix,), row.data_key, addresses
            )

        cursor = None if after is None else _order(_place(after))
        rows, most = state.mappings.values(), limit or len(state.mappings)
        found, total = await _walk(rows, matches, lambda row: _order(row.key), cursor, most)
        if not limit:
            return (mapping_view(row, state) for row in found)
        views = [mapping_view(row, state) for row in found[:limit]]
        last = views[-1] if len(found) > len(views) else None
        return Page(views, total, f"{last['instance']},{last['prefix']}" if last else None)


async def _walk(
    table: Iterable[R], matches: Callable[[R], bool], order: Order, after: Any, limit: int
) -> tuple[list[R], int]:
    """Return the first rows that match, one more than the limit, and how many match."""
    rows, found = iter(list(table)), list[R]()
    while piece := list(islice(rows, REST_ROWS)):
        found += filter(matches, piece)
        await asyncio.sleep(0)
    found.sort(key=order)
    first = 0 if after is None else bisect_right(found, after, key=order)
    return found[first : first + limit + 1], len(found)


def _place(cursor: str) -> Place:
    """Read ``INSTANCE,PREFIX``; raises ConfigError."""
    instance, _, prefix = cursor.partition(",")
    try:
        return int(instance), prefix_to_bytes(ipaddress.ip_network(prefix))
    except ValueError as error:
        raise ConfigError(f"after: {error}") from error


def _order(place: Place) -> tuple[int, int, bytes, int]:
    """Order mappings by instance, family, address and length."""
    instance, prefix = place
    return instance, len(prefix), prefix[1:], prefix[0]
