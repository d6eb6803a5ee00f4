"""Chains, sets and matches in the syntax of the program nft, for ``text_rules.Rules``.

Chains and sets end with a line break, so a table's text is their sum.

No rule may use an interval set, such as ``{ 10.0.0.0/8, 192.0.2.0/24 }`` or ``{ 22, 80-89 }``.
Linux 6.18 fills a new interval set only some time after its rules have taken effect. Whenever a
table is written, packets would for milliseconds miss a rule that accepts or drops them.
"""

import ipaddress
import struct
from collections import defaultdict
from collections.abc import Collection, Sequence
from operator import attrgetter
from typing import Any

from wgmap.addresses import IPNetwork

FAMILIES = {4: "ip", 6: "ip6"}  # by IP version
# Linux takes the low 16 bits of a set's size as the expected number of elements. It allocates their
# buckets at once, up to 2 MB, and sweeps them each second. A multiple of this size starts small.
SET_SIZE_STEP = 65_536
MAX_SENDERS = SET_SIZE_STEP  # A meter tracks only this many at a time, and limits no further ones.
ICMP_ERRORS = (
    "icmp type { destination-unreachable, time-exceeded, parameter-problem }",
    "icmpv6 type < 128",  # Linux applies unknown errors too (RFC 4443, section 2.4).
)
# These have no transport header, but Linux 6.1 matches ports and types against their other bytes.
LATER_FRAGMENTS = "ip frag-off & 0x1fff != 0", "frag frag-off != 0"
SKIP_LATER_FRAGMENTS = tuple(f"{match} return" for match in LATER_FRAGMENTS)
# An ICMP error is short. In fragments, it would hide the header that it quotes.
DROP_FIRST_FRAGMENTS = (
    *SKIP_LATER_FRAGMENTS,
    "ip frag-off & 0x2000 != 0 drop",
    "exthdr frag exists drop",
)
_QUOTED_AT = {"saddr": {4: 160, 6: 128}, "daddr": {4: 192, 6: 256}}  # bits into the ICMP message


def chain(name: str, *rules: str) -> str:
    """Return the nft text of a regular chain, which has no hook and is the target of jumps."""
    return "\n".join((f"chain {name} {{", *rules, "}", ""))


def base_chain(  # They are the properties of a chain.
    name: str,
    hook: str,
    priority: int | str,
    *rules: str,
    comment: str,
    kind: str = "filter",
    policy: str = "accept",
) -> str:
    """Return the nft text of a base chain, which sees all packets at a netfilter hook.

    ``comment`` tells the reader of ``nft list ruleset`` what it does, in at most 127 characters.
    """
    header = f"type {kind} hook {hook} priority {priority}; policy {policy};"
    return chain(name, f'comment "{comment}"', header, *rules)


def interfaces(*names: str) -> str:
    """Return an anonymous nft set of interface names, for ``iifname`` or ``oifname``."""
    return "{ " + ", ".join(f'"{name}"' for name in names) + " }"


def address_rules(field: str, prefixes: Collection[IPNetwork], verdict: str) -> list[str]:
    """Return nft rules that match prefixes, one for each IP version and prefix length.

    ``field`` is "saddr" or "daddr". An address matches at most one of the rules.
    """
    rules = []
    for version, family in FAMILIES.items():
        same_version: list[Any] = [prefix for prefix in prefixes if prefix.version == version]
        disjoint = ipaddress.collapse_addresses(same_version)
        by_length = defaultdict[int, list[IPNetwork]](list)
        # Most packets match one of the widest prefixes, so these come first.
        for prefix in sorted(disjoint, key=attrgetter("prefixlen")):
            by_length[prefix.prefixlen].append(prefix)
        rules += [f"{family} {field} {_one_of(each)} {verdict}" for each in by_length.values()]
    return rules


def _one_of(prefixes: Sequence[IPNetwork]) -> str:
    """Return the match for prefixes of one length, which needs no interval set."""
    first = prefixes[0]
    if len(prefixes) == 1:
        return str(first)
    listed = "{ " + ", ".join(str(prefix.network_address) for prefix in prefixes) + " }"
    return listed if first.num_addresses == 1 else f"& {first.netmask} == {listed}"


def quoted_rules(field: str, prefixes: Collection[IPNetwork], verdict: str) -> list[str]:
    """Return nft rules that match prefixes in the header that an ICMP error quotes.

    The arguments are those of ``address_rules``. See RFC 792 and RFC 4443.
    """
    rules = []
    for prefix in prefixes:
        start = _QUOTED_AT[field][prefix.version]
        masks = struct.iter_unpack("!I", prefix.netmask.packed)
        values = struct.iter_unpack("!I", prefix.network_address.packed)
        words = (
            f"@th,{start + 32 * number},32 & {mask:#x} == {value:#x}"
            for number, ((mask,), (value,)) in enumerate(zip(masks, values, strict=True))
            if mask
        )
        rules.append(" ".join((f"meta nfproto ipv{prefix.version}", *words, verdict)))
    return rules


def dynamic_set(name: str, key: str, timeout_s: int, size: int = MAX_SENDERS) -> str:
    """Declare an nft set that rules fill and whose elements expire. ``key``: its type or typeof."""
    return f"set {name} {{ {key}; size {size}; flags dynamic, timeout; timeout {timeout_s}s; }}\n"


def address_sets(name: str, timeout_s: int) -> str:
    """Return the dynamic sets NAME4 and NAME6, for addresses of each IP version."""
    return "".join(
        dynamic_set(f"{name}{version}", f"type ipv{version}_addr", timeout_s)
        for version in FAMILIES
    )
