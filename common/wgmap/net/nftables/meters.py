"""Rate and connection limits in nftables: per sender, in total, and a reserve for quiet senders.

A *meter* is a set in which a rule keeps a token bucket, or a count of connections, for each key.
``Meters`` writes such rules and declares their sets, so the two always fit. ``Senders`` say what
counts as one sender, such as an IPv4 address or an IPv6 /56 (see ``wgmap.limits.sources``). Start
reading at ``Meters.limit``.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from math import ceil
from typing import NamedTuple

from wgmap.limits.sources import PORTS_PER_BLOCK
from wgmap.net.nftables.nftsets import PrefixSet
from wgmap.net.nftables.syntax import MAX_SENDERS, chain, dynamic_set

MIN_TIMEOUT_S = 2  # of an idle sender's bucket
# A sender may open its whole share of connections once in this time. ``ct count`` needs such a
# limit: it overlooks connections in TIME_WAIT, and older kernels forget refused ones too slowly.
REFILL_S = 32
# The kernel walks the whole list of a count for a new connection, so a large limit has many lists.
LIST_LENGTH = 256
BUSY_S = 60  # A key that had many connections counts as busy for this long.


class PacketRate(NamedTuple):
    """The rate and burst of an nftables token bucket, in packets."""

    per_s: int
    burst: int

    @property
    def excess(self) -> str:
        """The nft expression that matches the packets above this rate."""
        return f"limit rate over {self.per_s}/second burst {self.burst} packets"

    @property
    def refill_s(self) -> int:
        """The seconds in which an empty token bucket refills completely."""
        return ceil(self.burst / self.per_s)


class ByteRate(NamedTuple):
    """The rate of an nftables token bucket, in bytes. The burst is one second of traffic."""

    per_s: int
    refill_s: int = 1

    @property
    def excess(self) -> str:
        """The nft expression that matches the packets above this rate."""
        return f"limit rate over {self.per_s} bytes/second"


class Reserve(NamedTuple):
    """The two rates by which an nftables rate limit keeps capacity free for low-rate senders.

    All packets that exceed their sender's rate ``quiet`` share the rate ``busy``. The rest of the
    total limit is thus left for senders below ``quiet``.
    """

    quiet: PacketRate
    busy: PacketRate


class Senders(NamedTuple):
    """The key by which an nftables rate limit tells senders apart, such as the IPv4 address."""

    key: str  # the expression that tells them apart
    suffix: str = ""  # of the meter's name
    match: str = ""  # for their packets, if the key does not imply it


USERS = (Senders("meta skuid"),)  # local ones
ENDPOINTS = Senders("ip saddr . udp sport", "4"), Senders("ip6 saddr . udp sport", "6")
PORT_BLOCKS = (Senders(f"ip saddr . udp sport & {0x10000 - PORTS_PER_BLOCK:#x}", "4"),)


def addresses(ipv6_prefix: int = 128, field: str = "saddr") -> tuple[Senders, Senders]:
    """Return rate-limit keys per IPv4 address and IPv6 prefix. ``field`` is "saddr" or "daddr"."""
    return Senders(f"ip {field}", "4"), Senders(PrefixSet("", 6, ipv6_prefix).key(field), "6")


def prefixes_in(prefix_sets: Iterable[PrefixSet]) -> list[Senders]:
    """Return rate-limit keys that count all sources within one listed prefix as one sender.

    The prefixes are the elements of these nftables sets. Other sources have no limit.
    """
    ordered = sorted(prefix_sets)
    return [Senders(each.key("saddr"), str(each.version), each.source_match) for each in ordered]


class Meters:
    """Generates the nft rules and sets (meters) for per-sender rate limits and connection limits.

    A limit counts only the packets that passed the earlier matches of its rule. When a meter is
    full, its match is false for any sender that is not in it yet.
    """

    def __init__(self, size: int = MAX_SENDERS, suffix: str = "") -> None:
        """Create a generator of nft limits, whose sets (meters) track up to ``size`` senders each.

        ``size`` must be a multiple of SET_SIZE_STEP. A set element keeps the limit with which it
        was made. So if the limits can change while the table lasts, the ``suffix`` of the sets'
        names must change with them.
        """
        self._size = size
        self._suffix = suffix
        self._declarations: dict[str, str] = {}

    def declarations(self) -> str:
        """Return the nft sets and chains that the rules so far need. They may follow the rules."""
        return "".join(self._declarations.values())

    def limit(  # The three levels read best as keywords.
        self,
        name: str,
        senders: Sequence[Senders],
        *,
        each: PacketRate | ByteRate | None = None,
        reserve: Reserve | None = None,
        total: PacketRate | None = None,
        verdict: str = "drop",
    ) -> list[str]:
        """Return the nft rules that apply ``verdict`` to the packets above a rate limit.

        The narrowest level comes first, so the excess of one sender uses up nothing of the others.
        """
        rules = self._for_each(name, senders, each, verdict) if each else []
        if reserve:
            busy = f"busy_{name}"
            self._declarations[f"chain {busy}"] = chain(busy, f"{reserve.busy.excess} {verdict}")
            rules += self._for_each(f"quiet_{name}", senders, reserve.quiet, f"jump {busy}")
        if total:
            rules.append(f"{total.excess} {verdict}")
        return rules

    def limit_networks(self, name: str, rates: Mapping[int, PacketRate]) -> list[str]:
        """Return the rules that rate-limit IPv6 source prefixes. ``rates`` are by prefix length."""
        rules = []
        for length in sorted(rates, reverse=True):
            networks = PrefixSet(name, 6, length)
            too_fast = self.over_rate(networks.name, networks.key("saddr"), rates[length])
            rules.append(f"{too_fast} drop")
        return rules

    def over_rate(self, name: str, key: str, rate: PacketRate | ByteRate) -> str:
        """Return the nft match for packets above a rate limit per ``key``, such as the source."""
        return f"update {self._declare_buckets(name, key, rate)} {{ {key} {rate.excess} }}"

    def within_rate(self, name: str, key: str, rate: PacketRate) -> str:
        """Return the nft match for packets within a rate limit per ``key``, such as the source.

        If the set of token buckets is full, new keys do not match, so an accept rule fails closed.
        """
        within = rate.excess.replace(" over", "")
        return f"update {self._declare_buckets(name, key, rate)} {{ {key} {within} }}"

    def over_count(self, name: str, key: str | None, limit: int) -> str:
        """Return the nft match for more than ``limit`` concurrent connections per ``key``.

        Without a key, all connections count together. A large limit is divided among several
        lists, of which each connection joins one at random. The match then begins at about five
        sixths of the limit, for some connections, and holds for all at the limit.

        The kernel also lists a connection that matches. So the caller must drop it, or keep the
        key's further connections away from this match, as ``mark_busy`` does.
        """
        lists = max(1, limit // LIST_LENGTH)
        choice = f"numgen random mod {lists}"
        if key is None:
            key = choice
        elif lists > 1:
            key = f"{key} . {choice}"
        name += self._suffix
        options = f"{_type_of(key)}; size {self._size}; flags dynamic"
        self._declarations[name] = f"set {name} {{ {options}; }}\n"
        return f"add @{name} {{ {key} ct count over {limit // lists} }}"

    def mark_busy(self, name: str, key: str, quiet: int) -> tuple[str, str]:
        """Return the nft rule that marks a key as busy, and the match for the marked keys.

        A key is marked for BUSY_S when it has more than ``quiet`` connections. Meanwhile the rule
        does not count its new connections, so the kernel's list stays short. After that time, only
        the counted connections that are still open decide whether the key is marked again.
        """
        marked = f"marked_{name}{self._suffix}"
        self._declarations[marked] = dynamic_set(marked, _type_of(key), BUSY_S, self._size)
        is_over = self.over_count(f"quiet_{name}", key, quiet)
        return f"{key} != @{marked} {is_over} add @{marked} {{ {key} }}", f"{key} @{marked}"

    def over_refill(self, name: str, key: str, share: int) -> str:
        """Return the nft match for new connections above ``share`` per REFILL_S for one ``key``."""
        return self.over_rate(name, key, PacketRate(max(1, share // REFILL_S), share))

    def _for_each(
        self, name: str, senders: Iterable[Senders], rate: PacketRate | ByteRate, verdict: str
    ) -> list[str]:
        return [
            f"{match} {self.over_rate(name + suffix, key, rate)} {verdict}".lstrip()
            for key, suffix, match in senders
        ]

    def _declare_buckets(self, name: str, key: str, rate: PacketRate | ByteRate) -> str:
        """Declare an nft set with a token bucket per key, and return ``@NAME`` for use in a rule.

        A bucket expires only after it has refilled, so no sender gains tokens by pausing.
        """
        name += self._suffix
        timeout_s = max(MIN_TIMEOUT_S, rate.refill_s)
        self._declarations[name] = dynamic_set(name, _type_of(key), timeout_s, self._size)
        return f"@{name}"


def _type_of(key: str) -> str:
    return "typeof " + re.sub(r" & \S+", "", key)  # nft takes no mask here.
