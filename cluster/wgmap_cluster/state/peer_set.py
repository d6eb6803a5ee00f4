"""A set of peer numbers as a bitmap. Two sets of a million peers are compared in 0.1 ms.

Peer numbers are never reused, so an old cluster has long ranges without any peer. The bitmap is
therefore divided into pages, and an empty page is not stored.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, chain
from typing import cast

from wgmap.identifiers import PeerNumber

_PAGE_SHIFT = 12
PAGE_PEERS = 1 << _PAGE_SHIFT
_PAGE_BYTES = PAGE_PEERS // 8
# The byte and the bit of each position in a page. Looking them up is faster than shifting.
_PLACES = [(position // 8, 1 << position % 8) for position in range(PAGE_PEERS)]


class PeerSet:
    """A set of peer numbers, with the operators ``|``, ``&`` and ``-``. It iterates in order.

    Attributes:
        pages: Bit ``b`` of ``pages[p]`` stands for the peer ``p * PAGE_PEERS + b``. No page is 0.
    """

    __slots__ = ("pages",)

    def __init__(self, numbers: Iterable[int] = ()) -> None:
        pages = defaultdict[int, bytearray](partial(bytearray, _PAGE_BYTES))
        last_position = PAGE_PEERS - 1
        for number in numbers:
            byte, bit = _PLACES[number & last_position]
            pages[number >> _PAGE_SHIFT][byte] |= bit
        self.pages = {page: int.from_bytes(bits, "little") for page, bits in pages.items()}

    @classmethod
    def of_pages(cls, pages: dict[int, int]) -> "PeerSet":
        """Return the set that has these pages, of which none may be 0."""
        peers = cls.__new__(cls)
        peers.pages = pages
        return peers

    @classmethod
    def of_gaps(cls, gaps: Sequence[int]) -> "PeerSet":
        """Return the set whose ``gaps`` these are. All but the first must be above 0."""
        numbers = list(accumulate(gaps))
        pages = {}
        start = 0
        while start < len(numbers):
            page, position = divmod(numbers[start], PAGE_PEERS)
            end = bisect_left(numbers, (page + 1) * PAGE_PEERS, start)
            runs = "1" + "".join(map("1".zfill, gaps[start + 1 : end]))
            pages[page] = int(runs[::-1], 2) << position
            start = end
        return cls.of_pages(pages)

    def put(self, number: PeerNumber, *, is_member: bool) -> None:
        """Add a peer to the set, or remove it."""
        page, position = divmod(number, PAGE_PEERS)
        bits = self.pages.pop(page, 0) | 1 << position
        if not is_member:
            bits ^= 1 << position
        if bits:
            self.pages[page] = bits

    def gaps(self) -> list[int]:
        """Return the bitmap's run lengths: the first number, and from each number to the next."""
        gaps: list[int] = []
        previous = 0
        for page, bits in sorted(self.pages.items()):
            # Each run is some zeros and the 1 that ends them, from the lowest bit upwards.
            runs = f"{bits:b}"[::-1].replace("1", "1 ").split()
            first = len(gaps)
            gaps += map(len, runs)
            gaps[first] += page * PAGE_PEERS - 1 - previous
            previous = page * PAGE_PEERS + bits.bit_length() - 1
        return gaps

    def __iter__(self) -> Iterator[PeerNumber]:
        pages = (PeerSet.of_pages({page: bits}) for page, bits in sorted(self.pages.items()))
        numbers = chain.from_iterable(accumulate(page.gaps()) for page in pages)
        return cast("Iterator[PeerNumber]", numbers)

    def __contains__(self, number: PeerNumber) -> bool:
        page, position = divmod(number, PAGE_PEERS)
        return bool(self.pages.get(page, 0) >> position & 1)

    def __bool__(self) -> bool:
        return bool(self.pages)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PeerSet) and self.pages == other.pages

    __hash__ = None  # type: ignore[assignment]  # ``put`` changes the set.

    def __or__(self, other: "PeerSet") -> "PeerSet":
        own = self.pages
        united = {page: bits | own.get(page, 0) for page, bits in other.pages.items()}
        return PeerSet.of_pages(own | united)

    def __and__(self, other: "PeerSet") -> "PeerSet":
        others = other.pages
        return PeerSet.of_pages(
            {
                page: both
                for page, bits in self.pages.items()
                if (both := bits & others.get(page, 0))
            }
        )

    def __sub__(self, other: "PeerSet") -> "PeerSet":
        others = other.pages
        return PeerSet.of_pages(
            {
                page: rest
                for page, bits in self.pages.items()
                if (rest := bits ^ (bits & others.get(page, 0)))
            }
        )
