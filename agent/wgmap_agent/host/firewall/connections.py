"""Per-sender quotas for the conntrack table and for an exit's NAT ports, as nftables chains.

Without them, one peer could fill the table, and nobody else could open a connection.

A sender is a peer or one prefix of a device, and a connection counts for the sender that opens it.
Each sender has a share (quota). The shares of thousands would not fit the table, so the senders
that have more than a few connections also have a common limit, which leaves a reserve for the quiet
ones. The same holds for the connections to one address in the Internet, which each take a port.

Only the first packet of a connection is checked, at a cost that does not grow with the quotas (see
``Meters.over_count``). Start reading at ``chains``; every role's quotas are in ``_sender_rules``.
"""

from collections.abc import Collection
from fractions import Fraction
from math import ceil
from typing import NamedTuple

from wgmap.addresses import IPNetwork
from wgmap.limits.sources import SITE_PREFIX
from wgmap.net import sysctl
from wgmap.net.errors import NetworkError
from wgmap.net.nftables.meters import Meters, addresses
from wgmap.net.nftables.nftsets import PrefixSet
from wgmap.net.nftables.syntax import (
    FAMILIES,
    SET_SIZE_STEP,
    address_rules,
    address_sets,
    base_chain,
    chain,
)
from wgmap_agent.host.firewall import drops, owners
from wgmap_agent.host.firewall.chains import LAST_PRIORITY
from wgmap_agent.host.firewall.masquerade import EXIT_PORTS
from wgmap_agent.host.firewall.older_connections import MIDWAY

# Fractions of the conntrack table. The rest is for the connections of the host and its networks.
FOR_PEERS = Fraction(7, 8)
FOR_DEVICES = Fraction(5, 8)  # A gateway takes this from the part for peers.
FOR_BUSY_SENDERS = Fraction(2, 3)  # of such a part, and of an exit's ports
QUIET_CONNECTIONS = 64  # A sender with more is busy.
USUAL_TABLE_SIZE = 65_536
UNTRACKED_S = 60  # longer than the kernel keeps an unanswered flow
_IS_FIRST_PACKET = "ct state new ct status & confirmed == 0"
_PEER = "meta priority"  # holds the sender's number, since nft takes no map's result as a key


class Limits(NamedTuple):
    """The conntrack quotas for the senders on one interface."""

    total: int
    share: int  # of each sender


def read_limits(part: Fraction, max_share: int | None = None) -> Limits:
    """Read the conntrack table's size; return the total and per-sender quotas for a part of it."""
    try:
        size = int(sysctl.read("net", "netfilter", "nf_conntrack_max"))
    except NetworkError:  # The kernel loads its module with the first rule that needs it.
        size = 0
    total = int(part * (size or USUAL_TABLE_SIZE))
    return Limits(total, share=min(max_share or total, total // 4))


def chains(
    interface: str, senders: Collection[PrefixSet], overlay: Collection[IPNetwork], limits: Limits
) -> str:
    """Return the nftables chains and sets that enforce conntrack quotas on one interface.

    Each prefix in the nftables sets ``senders`` has its own quota. All other sources share one.
    """
    known = sorted(senders, key=lambda each: (-each.prefixlen, each))
    others = [PrefixSet("others", version, 0) for version in FAMILIES]
    meters = _meters_for(limits)
    sender_chains = [
        _sender_chains(each, each.key("saddr"), overlay, limits, meters)
        for each in (*known, *others)
    ]
    choice = chain(
        "new_connections",
        *(f"{each.source_match} goto opened_by_{each.name}" for each in known),
        *(f"meta nfproto ipv{each.version} goto opened_by_{each.name}" for each in others),
    )
    return _with_hook(interface, meters, *sender_chains, choice)


def peer_chains(
    interface: str, maps: Collection[PrefixSet], overlay: Collection[IPNetwork], limits: Limits
) -> str:
    """Return the nftables chains that enforce a conntrack quota for each peer.

    ``maps`` translate source prefixes to peer numbers (see ``owners``). All other sources share the
    quota of peer number 0.
    """
    peers = [PrefixSet("peers", version, 0) for version in FAMILIES]
    meters = _meters_for(limits)
    sender_chains = [_sender_chains(each, _PEER, overlay, limits, meters) for each in peers]
    jumps = [f"meta nfproto ipv{each.version} jump opened_by_{each.name}" for each in peers]
    return _with_hook(interface, meters, *sender_chains, _numbering_chain(maps, *jumps))


def host_chains(interface: str, maps: Collection[PrefixSet], limits: Limits) -> str:
    """Return the chains that limit each peer's connections to a host that forwards nothing.

    A peer's quota holds for both IP versions together.
    """
    meters = _meters_for(limits)
    numbering = _numbering_chain(maps, *_sender_rules("connections", _PEER, limits, meters))
    return _with_hook(interface, meters, numbering)


def _numbering_chain(maps: Collection[PrefixSet], *rules: str) -> str:
    """Return the prefix-to-peer maps, and chains that look up a sender's peer and run ``rules``.

    The entry point is the chain ``new_connections``.
    """
    return (
        "".join(map(owners.declaration, sorted(maps)))
        + chain("peer_share", *rules, f"{_PEER} set 0")
        + chain("new_connections", *_to_peer_share(maps, "saddr"))
    )


def _to_peer_share(maps: Collection[PrefixSet], address: str) -> list[str]:
    """Return the rules that look up a packet's peer, and go to the chain with its conntrack quota.

    ``address`` is the field that identifies the peer: "saddr" or "daddr".
    """
    ordered = sorted(maps)  # The longest prefix comes last, so its number stays.
    lookups = (f"{_PEER} set {each.key(address)} map @{each.name}" for each in ordered)
    return [f"{_PEER} set 0", *lookups, "goto peer_share"]


def midway_chains(interface: str, maps: Collection[PrefixSet]) -> str:
    """Return the chains that count connections picked up midstream, for a host under a policy.

    A peer can make conntrack forget its connection, and let our service send the next segment. The
    ACL filter still treats the connection as opened by the peer, so it counts against that peer's
    conntrack quota.
    """
    is_picked_up = f'oifname "{interface}" {_IS_FIRST_PACKET} ct label {MIDWAY}'
    return chain("picked_up", *_to_peer_share(maps, "daddr")) + base_chain(
        "midway_connections",
        "postrouting",
        "filter",
        f"{is_picked_up} goto picked_up",
        comment="Charge connections that conntrack picked up mid-stream to the peer's quota",
    )


def tunnel_chains(port: int, limits: Limits) -> str:
    """Return the chains that keep a peer from filling conntrack by changing its tunnel's port.

    WireGuard's replies to an address (or IPv6 /48) with many flows are not tracked. Conntrack then
    sees that address's new flows as unreplied, and evicts them when the table is full. Only flows
    that the host's firewall has admitted as new are counted, so they work without tracking.
    """
    meters = _meters_for(limits)
    counts = []
    answers = []
    sources = addresses(SITE_PREFIX)
    destinations = addresses(SITE_PREFIX, "daddr")
    for (source, version, _), destination in zip(sources, destinations, strict=True):
        busy = f"@untracked{version}"
        is_over = meters.over_count(f"tunnels{version}", source, QUIET_CONNECTIONS)
        counts.append(f"{source} {busy} update {busy} {{ {source} }} accept")
        counts.append(f"{_IS_FIRST_PACKET} {is_over} update {busy} {{ {source} }}")
        answers.append(f"udp sport {port} {destination.key} {busy} notrack")
    unanswered = f"udp dport {port} ct state new goto new_tunnels"
    return (
        meters.declarations()
        + address_sets("untracked", UNTRACKED_S)
        + chain("new_tunnels", *counts)
        + base_chain(
            "tunnel_flows",
            "input",
            LAST_PRIORITY,
            unanswered,
            comment="Count the conntrack entries of each source at the WireGuard port",
        )
        + base_chain(
            "tunnel_answers",
            "output",
            "raw",
            *answers,
            comment="Do not track WireGuard's replies to sources with many conntrack entries",
        )
    )


def _with_hook(interface: str, meters: Meters, *parts: str) -> str:
    """Return a table's chains and sets, plus the base chain that leads to ``new_connections``."""
    return (
        meters.declarations()
        + drops.chains(drops.TOO_MANY_CONNECTIONS)
        + "".join(parts)
        + base_chain(
            "connections",
            "prerouting",
            "dstnat - 1",  # after the access rules of hosts
            f'iifname "{interface}" {_IS_FIRST_PACKET} goto new_connections',
            comment="Quotas of conntrack entries and NAT ports, per sender and in total",
        )
    )


def _meters_for(limits: Limits) -> Meters:
    """Return nftables meters that have capacity for one key per connection."""
    total, share = limits
    return Meters(ceil(total / SET_SIZE_STEP) * SET_SIZE_STEP, suffix=f"_{share}_of_{total}")


def _sender_chains(
    senders: PrefixSet, sender: str, overlay: Collection[IPNetwork], limits: Limits, meters: Meters
) -> str:
    """Return the chains that limit new connections from one set of senders, keyed by ``sender``."""
    version = senders.version
    destination = f"{FAMILIES[version]} daddr"
    pair = f"{sender} . {destination}"
    port_share = min(limits.share, len(EXIT_PORTS)) // 4
    busy_ports = int(FOR_BUSY_SENDERS * len(EXIT_PORTS))
    mark_busy, is_busy = meters.mark_busy(f"ports{version}", pair, QUIET_CONNECTIONS)
    ports = f"ports_of_{senders.name}"
    return chain(
        ports,
        *address_rules("daddr", overlay, "return"),
        _refuse(meters.over_refill(f"new_ports{version}", pair, port_share)),
        _refuse(meters.over_count(f"open_ports{version}", pair, port_share)),
        mark_busy,
        _refuse(is_busy, meters.over_count(f"busy_ports{version}", destination, busy_ports)),
    ) + chain(
        f"opened_by_{senders.name}",
        *_sender_rules(f"connections{version}", sender, limits, meters, f"jump {ports}"),
    )


def _sender_rules(
    name: str, sender: str, limits: Limits, meters: Meters, *narrower: str
) -> list[str]:
    """Return the rules for the conntrack quotas of one sender, of all busy ones, and of all.

    ``sender`` is the key of the meters, whose names end in ``name``. The rules ``narrower`` run
    before a connection is counted, so that one which they drop uses up none of these quotas.
    """
    total, share = limits
    busy_total = int(FOR_BUSY_SENDERS * total)
    mark_busy, is_busy = meters.mark_busy(name, sender, QUIET_CONNECTIONS)
    return [
        _refuse(meters.over_refill(f"new_{name}", sender, share)),
        *narrower,
        _refuse(meters.over_count(f"open_{name}", sender, share)),
        mark_busy,
        _refuse(is_busy, meters.over_count("busy_connections", None, busy_total)),
        _refuse(meters.over_count("all_connections", None, total)),
    ]


def _refuse(*matches: str) -> str:
    """Return the nftables rule that drops a connection over its quota, if all ``matches`` hold.

    They are evaluated in order, so a meter counts only the packets that passed the earlier matches.
    """
    return " ".join((*matches, drops.TOO_MANY_CONNECTIONS.verdict))
