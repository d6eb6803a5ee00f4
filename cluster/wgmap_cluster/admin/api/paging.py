"""Search and paging in tables of a hundred thousand rows.

Peers, tenants and tokens have an index (``admin.fleet``). Otherwise ``scan`` reads all rows, and
yields to the event loop every few hundred.
A page may or may not reflect changes made during its scan.
"""

import asyncio
import contextlib
import heapq
import ipaddress
import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from typing import Annotated, Any, Generic, NamedTuple, TypeAlias, TypeVar

from pydantic import Field

from wgmap.addresses import Endpoint, prefix_to_bytes
from wgmap.identifiers import PackedPrefix
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.fleet import SearchWords, search_text
from wgmap_cluster.state.prefixes import overlaps

DEFAULT_PAGE_SIZE = 100
ROWS_PER_BATCH = 500  # about a millisecond of scanning
RowT = TypeVar("RowT")

Search: TypeAlias = Annotated[
    str, Field(max_length=100, description="A part of a name, an address or prefix, or a key.")
]
Cursor: TypeAlias = Annotated[
    str, Field(max_length=200, description="The last row of the previous page.")
]
PageSize: TypeAlias = Annotated[int, Field(ge=1, le=1000, description="Maximum number of rows.")]


class Page(NamedTuple, Generic[RowT]):
    """One page of a list."""

    rows: Iterable[RowT]  # may be generated lazily, while the response is sent
    total: int | None  # the number of rows in all pages together; None if too costly to count
    after: str | None = None  # the cursor for the next page; None on the last page


class SearchTerm:
    """A search text, interpreted as words and, if possible, as a prefix, an endpoint or a key."""

    def __init__(self, text: str) -> None:
        text = text.strip()
        self.text = text.lower()
        self.words = SearchWords(text)
        self.prefix: PackedPrefix | None = None
        self.address: bytes | None = None
        self.key: bytes | None = None
        with contextlib.suppress(ValueError):
            network = ipaddress.ip_network(text, strict=False)
            self.prefix = prefix_to_bytes(network)
            self.address = None if "/" in text else network.network_address.packed
        self.port: int | None = None  # Only an endpoint has one.
        with contextlib.suppress(ValueError):
            endpoint = Endpoint.parse(text)
            self.address, self.port = endpoint.address.packed, endpoint.port
        self.is_partial = self.prefix is None and self.address is None
        if self.is_partial:
            self.prefix = _prefix_begun_by(text)
        with contextlib.suppress(ValueError):
            self.key = bytes(PublicKey.parse(text))

    def matches(
        self,
        text: str,
        prefixes: Iterable[PackedPrefix],
        key: bytes,
        addresses: Collection[bytes | None],
    ) -> bool:
        """Return whether the search term is in a row's text, or fits its key, address or prefix."""
        if self.words.are_in(search_text(text)) or self.key == key or self.address in addresses:
            return True
        return self.overlaps(prefixes)

    def overlaps(self, prefixes: Iterable[PackedPrefix]) -> bool:
        """Return whether the search term is an address or prefix that overlaps a given prefix."""
        wanted = self.prefix
        return wanted is not None and any(overlaps(wanted, prefix) for prefix in prefixes)


def _prefix_begun_by(text: str) -> PackedPrefix | None:
    """Return the network of the beginning of an address, such as ``10.66.8`` or ``fd66:``."""
    with contextlib.suppress(ValueError):
        if re.fullmatch(r"([0-9]+\.){1,3}[0-9]*", text):
            octets = text.removesuffix(".").split(".")
            address = ".".join([*octets, "0", "0", "0"][:4])
            return prefix_to_bytes(ipaddress.IPv4Network((address, 8 * len(octets))))
        if re.fullmatch(r"([0-9A-Fa-f]+:){1,7}", text):
            return prefix_to_bytes(ipaddress.IPv6Network((f"{text}:", 16 * text.count(":"))))
    return None


def cut_page(
    rows: Iterator[RowT], limit: int | None, cursor_of: Callable[[RowT], str]
) -> tuple[Iterable[RowT], str | None]:
    """Return the first ``limit`` rows, and the cursor after them if there are more.

    Without a limit the result is ``rows`` itself, so that they are generated while they are sent.
    """
    if limit is None:
        return rows, None
    page = list(islice(rows, limit))
    return page, None if next(rows, None) is None else cursor_of(page[-1])


async def scan(
    table: Iterable[RowT],
    matches: Callable[[RowT], bool],
    sort_key: Callable[[RowT], Any],
    after: Any,
) -> tuple[Iterator[RowT], int]:
    """Return the matching rows whose sort key is above ``after``, in order, and count all matches.

    ``table`` must tolerate changes between two rows. Each batch is sorted separately, and the
    result merges the batches lazily, so the event loop never blocks for long.
    """
    rows = iter(table)
    runs: list[list[RowT]] = []
    total = 0
    while batch := list(islice(rows, ROWS_PER_BATCH)):
        run = sorted(filter(matches, batch), key=sort_key)
        total += len(run)
        runs.append(run if after is None else run[bisect_right(run, after, key=sort_key) :])
        await asyncio.sleep(0)
    return iter(heapq.merge(*runs, key=sort_key)), total
