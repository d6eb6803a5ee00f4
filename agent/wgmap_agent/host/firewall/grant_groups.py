"""Grants in the form that the filters of hosts and gateways turn into rules.

Every packet walks its peer's chain. Grants that differ only in their ports therefore form a group,
which needs one lookup for its single ports and narrow ranges, and one rule for each wide range.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from wgmap.addresses import IPNetwork
from wgmap.net.nftables.nftmaps import PortRange, PortSet, merge_ranges
from wgmap.net.nftables.nftrules import RETURN, new_rule
from wgmap.net.nftables.nftsets import Message
from wgmap.protocol.grants import parse_grants


class Scope(NamedTuple):
    """The fields of a ``Grant`` other than its ports."""

    protocol: int
    source: IPNetwork | None
    destination: IPNetwork | None
    is_reply: bool


def group_grants(chain: str, text: str) -> dict[Scope, PortSet]:
    """Group a chain's grants by all fields except ports, and return each group's set of ports.

    Groups with equal ports share one nftables set.
    """
    ranges = defaultdict[Scope, list[PortRange]](list)
    for service, source, destination, is_reply in parse_grants(text):
        scope = Scope(service.protocol, source, destination, is_reply)
        ranges[scope].append(PortRange(service.low, service.high))
    names: dict[tuple[PortRange, ...], str] = {}
    groups = {}
    for scope, members in ranges.items():
        merged = merge_ranges(members)
        name = names.setdefault(merged, f"{chain}_p{len(names)}")
        groups[scope] = PortSet(name, merged)
    return groups


def create_sets(port_sets: Iterable[PortSet]) -> Iterator[Message]:
    """Create each distinct nftables set of ports once."""
    for port_set in dict.fromkeys(port_sets):
        yield from port_set.create()


def record_grants(chain: str, text: str) -> Iterator[Message]:
    """Yield rules that store a chain's grants as comments, for the agent to read after a restart.

    They go at the end of the chain. Each only returns, so no packet gets beyond the first.
    """
    for grant in parse_grants(text):
        yield new_rule(chain, RETURN, comment=str(grant))
