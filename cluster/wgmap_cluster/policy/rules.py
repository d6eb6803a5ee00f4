"""A policy as data, and its encoding for the log.

The admin process parses and indexes the rules once. A responder only decodes the result, which
takes a tenth of that time.
"""

import zlib
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Self

import msgspec
from msgspec import Struct

from wgmap.identifiers import NO_PREFIX, PackedPrefix
from wgmap.protocol.grants import Service
from wgmap_cluster.state import prefixes

OWN = NO_PREFIX  # in place of a network: the peer's own addresses
ANY_TAG = "*"  # Every peer has it.
MAX_DECODED_BYTES = 32 << 20


class Selector(Struct, frozen=True, gc=False, array_like=True):
    """A rule's source or destination: the peers with all ``tags``, or a network behind them."""

    tags: tuple[str, ...]
    network: PackedPrefix = OWN

    def __str__(self) -> str:
        network = [prefixes.text(self.network)] if self.network else []
        return " ".join([*(self.tags or [ANY_TAG]), *network])


class Rule(Struct, frozen=True, gc=False, array_like=True):
    """Lets any of ``sources`` open any of ``services`` at any of ``destinations``."""

    name: str
    sources: tuple[Selector, ...]
    destinations: tuple[Selector, ...]
    services: tuple[Service, ...]
    same: tuple[str, ...] = ()  # keys of tags for which both peers must have the same value


class RuleSet(Struct, frozen=True, array_like=True):
    """The rules of a policy, with their indexes. Without any rule it denies everything."""

    rules: tuple[Rule, ...] = ()
    # Positions in ``rules``. Each selector is indexed under its rarest tag.
    by_source_tag: dict[str, tuple[int, ...]] = {}
    by_destination_tag: dict[str, tuple[int, ...]] = {}
    tags: frozenset[str] = frozenset()  # that any selector names
    same_keys: tuple[str, ...] = ()  # that any rule compares

    @classmethod
    def of(cls, rules: Sequence[Rule]) -> Self:
        """Build a rule set, with its indexes by tag."""
        selectors = (selector for rule in rules for selector in (*rule.sources, *rule.destinations))
        uses = Counter(tag for selector in selectors for tag in selector.tags)
        return cls(
            rules=tuple(rules),
            by_source_tag=_index([rule.sources for rule in rules], uses),
            by_destination_tag=_index([rule.destinations for rule in rules], uses),
            tags=frozenset(uses),
            same_keys=tuple(sorted({key for rule in rules for key in rule.same})),
        )


def _index(sides: list[tuple[Selector, ...]], uses: Counter[str]) -> dict[str, tuple[int, ...]]:
    index = defaultdict[str, list[int]](list)
    for position, selectors in enumerate(sides):
        for selector in selectors:
            index[min(selector.tags, key=uses.__getitem__, default=ANY_TAG)].append(position)
    return {tag: tuple(positions) for tag, positions in index.items()}


class Document(Struct, frozen=True, array_like=True):
    """A policy: the text that an operator has written, and the rules in it."""

    text: str = ""
    rule_set: RuleSet = RuleSet()

    def encode(self) -> bytes:
        """Return the bytes for the log. Equal documents have equal bytes."""
        return zlib.compress(msgspec.msgpack.encode(self, order="deterministic"))

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode the result of ``encode``. Invalid bytes give a policy that denies everything."""
        try:
            plain = zlib.decompressobj().decompress(data, MAX_DECODED_BYTES)
            return msgspec.msgpack.decode(plain, type=cls)
        except (zlib.error, msgspec.DecodeError):
            return cls()
