"""The part of a gateway's table that keeps the deadlines of devices, without the agent (ADR 55).

One group of sets has the prefixes that have a deadline. Another has those that are open, each with
a timeout. A prefix that is only in the first is locked. Every packet is checked, so open
connections end too. A gateway has none of these rules until its first such device connects.
"""

import errno
from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import islice
from math import isfinite

from wgmap.addresses import IPNetwork
from wgmap.clock import now
from wgmap.net import netfilter as nf
from wgmap.net.errors import suppress_errno
from wgmap.net.netlink import Netlink
from wgmap.net.nftables import nftsets
from wgmap.net.nftables.nftmaps import TimedPrefixes
from wgmap.net.nftables.nftsets import Element, Message, PrefixSet
from wgmap.net.nftables.syntax import FAMILIES, base_chain, chain
from wgmap.protocol.dns import DNS_PORT
from wgmap_agent.gateway.locks import CLOSED
from wgmap_agent.gateway.settings import Settings
from wgmap_agent.host.firewall.chains import FIRST_PRIORITY

GROUP = "limited"
_OPEN_GROUP = "open"
TWINNED_CHAINS = "locks_in", "locks_host", "locks_out"
_BATCH = 200  # prefixes in a transaction, which has up to five elements for each
_DNS = "meta l4proto { tcp, udp } th"


def _open(limited: PrefixSet) -> TimedPrefixes:
    return TimedPrefixes(limited._replace(group=_OPEN_GROUP))


def if_locked(limited_sets: Collection[PrefixSet], field: str, verdict: str) -> list[str]:
    """Return the rules that give a verdict if a packet's "saddr" or "daddr" is locked."""
    return [
        f"{key} @{each.name} {key} != @{_open(each).prefixes.name} {verdict}"
        for each in sorted(limited_sets)
        if (key := each.key(field))
    ]


def chains(settings: Settings, limited_sets: Collection[PrefixSet]) -> str:
    """Return the chains that leave a locked device nothing but the gateway's resolver.

    The last check is at postrouting, as the agent sends a pair's first packet again as its own.
    """
    if not limited_sets:
        return ""
    devices = f'iifname "{settings.interface}"'
    resolvers = [(FAMILIES[pool.version], pool[1]) for pool in settings.address_pools]
    queries = [f"{family} daddr {address} {_DNS} dport {DNS_PORT}" for family, address in resolvers]
    replies = [f"{family} saddr {address} {_DNS} sport {DNS_PORT}" for family, address in resolvers]

    def from_locked(verdict: str) -> list[str]:
        return [f"{devices} {rule}" for rule in if_locked(limited_sets, "saddr", verdict)]

    return (
        "".join(f"{each.declaration}\n{_open(each).declaration}" for each in sorted(limited_sets))
        + chain("from_locked", f"{_DNS} dport {DNS_PORT} accept", "drop")
        + chain("locked_input", *(f"{query} accept" for query in queries), "drop")
        + chain("to_locked", *(f"{reply} accept" for reply in replies), "drop")
        + chain("locked_names", *(f"dnat {family} to {address}" for family, address in resolvers))
        + base_chain(
            "locks_in",
            "prerouting",
            "raw",
            *from_locked("goto from_locked"),
            comment="A locked device sends only DNS queries",
        )
        + base_chain(
            "locks_dns",
            "prerouting",
            "dstnat - 10",
            *from_locked("goto locked_names"),
            kind="nat",
            comment="Redirect a locked device's DNS queries to the gateway",
        )
        + base_chain(
            "locks_host",
            "input",
            "filter",
            *from_locked("goto locked_input"),
            comment="A locked device reaches only the gateway's resolver",
        )
        + base_chain(
            "locks_out",
            "postrouting",
            FIRST_PRIORITY,
            *if_locked(limited_sets, "saddr", "drop"),
            *if_locked(limited_sets, "daddr", "goto to_locked"),
            comment="Forward nothing from or to a locked device",
        )
    )


def read(connection: Netlink, table: str) -> dict[IPNetwork, float]:
    """Return the time until which each prefix with a deadline is open. Raises NetworkError."""
    locks: dict[IPNetwork, float] = {}
    with suppress_errno(errno.ENOENT):  # The table is missing, or was deleted meanwhile.
        for limited in nftsets.list_sets(connection, table):
            if limited.group == GROUP:
                locks |= dict.fromkeys(nftsets.list_prefixes(connection, table, limited), CLOSED)
                read_at = now()
                left = _open(limited).read(connection, table)
                timed = (each for each in left.keys() & locks.keys() if isfinite(left[each]))
                locks |= {each: read_at + left[each] for each in timed}
    return locks


def write(
    connection: Netlink, tables: Collection[str], changes: Mapping[IPNetwork, float | None]
) -> None:
    """Apply ``LockChanges`` to a table and its twin. Raises NetworkError."""
    by_set = defaultdict[PrefixSet, dict[IPNetwork, float | None]](dict)
    for prefix, until in changes.items():
        by_set[PrefixSet.of(GROUP, prefix)][prefix] = until
    for limited, ends in by_set.items():
        remaining = iter(ends.items())
        while batch := dict(islice(remaining, _BATCH)):
            elements = [Element(GROUP, each, until is not None) for each, until in batch.items()]
            time = now()
            timeouts_s = {each: (until or CLOSED) - time for each, until in batch.items()}
            messages = [
                Message(nf.Msg.NEWTABLE, b""),
                nftsets.new_set(limited, 1),
                *nftsets.change_elements(elements),
                *_open(limited).change(timeouts_s),
            ]
            nftsets.commit(connection, dict.fromkeys(tables, messages))
