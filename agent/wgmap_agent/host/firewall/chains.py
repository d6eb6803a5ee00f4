"""The chains of the agent's nftables table, which stays in place while the agent is stopped.

Their main job is to steer packets for the overlay. One whose destination has an established tunnel
(is in an "up" set) goes to WireGuard. Any other gets a mark, by which a tc filter hands it to the
agent for a lookup. Further chains keep the tunnels' own packets out of the overlay, and limit the
rate of messages from each sender. ``border`` says what may pass at all. The table accepts nothing
that another table drops, and tracks no connections.

Interfaces are matched by name, so a ruleset that was saved with this table loads without them.
"""

import ipaddress
from collections.abc import Collection, Mapping

from wgmap.addresses import Endpoint, IPNetwork
from wgmap.limits.sources import CUSTOMER_PREFIX, SITE_PREFIX, SUBNET_PREFIX
from wgmap.net.nftables.meters import Meters, PacketRate, addresses
from wgmap.net.nftables.nftsets import PrefixSet
from wgmap.net.nftables.syntax import (
    FAMILIES,
    address_rules,
    base_chain,
    chain,
)
from wgmap_agent.core.types import Interface, Kind
from wgmap_agent.host import marks
from wgmap_agent.host.dataport import MESSAGE_TYPES

# A tc filter redirects packets with this mark from the data interface to the TUN.
TO_AGENT_MARK = 0x77670001
PING_MARK = 0x77670011  # of a gateway's measurements, which pass the access rules of devices
OPENER_MARK = 0x77670010  # A tc filter on the control interface discards packets with this mark.
# Messages from one sender to the agent's data port. A contact has 1,000 early packets at most, and
# as many acknowledgements; the agent needs up to 70 us for each.
MESSAGES_PER_S = 2_000
MESSAGE_BURST = 2_500
SHARES_PER_NETWORK = {SUBNET_PREFIX: 1, CUSTOMER_PREFIX: 2, SITE_PREFIX: 4}  # of IPv6 sources
# Under load, which any sender can cause, WireGuard takes only handshakes with a cookie (mac2), and
# of those 20 a second from each address, with a burst of 5.
COOKIE_HANDSHAKES = (
    "udp length 156 @th,64,32 0x01000000 @th,1120,128 != 0",
    "udp length 100 @th,64,32 0x02000000 @th,672,128 != 0",
)
COOKIES_PER_S = 5
COOKIE_BURST = 2
# With UDP_SEGMENT, one packet becomes many datagrams after all chains. Two handshakes need this.
_MAY_HIDE_HANDSHAKES = "udp length >= 192"
_SECOND_SERVER_PORT = 443  # the usual ``control.also_port``
_EARLY_OVERHEAD = 40  # bytes: UDP 8, head 16, tag 16
_ETHERNET_MTU = 1500  # a peer's MTU may be above ours
# After NAT and the chains of other programs, so that none of them sees or changes our mark.
LAST_PRIORITY = 10_000
# At the forward hook, so that ``transit`` does not take our drops for those of another program.
FIRST_PRIORITY = -10_000
# Packets to these never leave their link, even if the overlay is a default route.
LINK_SCOPE = tuple(
    map(
        ipaddress.ip_network,
        ("169.254.0.0/16", "224.0.0.0/4", "255.255.255.255/32", "fe80::/10", "ff00::/8"),
    )
)


def overlay_chains(
    data: str, prefix_sets: Collection[PrefixSet], sources: Collection[IPNetwork]
) -> str:
    """Return the chains that steer the overlay's packets, with their sets.

    On the interface ``data``, packets from ``sources`` to established tunnels pass. All others are
    marked for the agent, which drops those from any other source. That check follows NAT, so
    containers pass with the host's address.
    """
    ordered = sorted(prefix_sets, key=lambda prefix_set: (-prefix_set.prefixlen, prefix_set))
    verdicts = {Kind.UP: "accept", Kind.BLOCKED: "drop"}
    lookups = {
        kind: [f"{each.destination_match} {verdict}" for each in ordered if each.group == kind]
        for kind, verdict in verdicts.items()
    }
    return (
        "".join(f"{each.declaration}\n" for each in ordered if each.group in verdicts)
        + chain("established", *lookups[Kind.UP])
        + chain(
            "outgoing",
            *address_rules("saddr", sources, "jump established"),
            f"meta mark set {TO_AGENT_MARK:#x}",
        )
        + base_chain(
            "overlay",
            "postrouting",
            LAST_PRIORITY,
            f'oifname "{data}" goto outgoing',
            *lookups[Kind.BLOCKED],
            comment="Pass packets to established tunnels; mark all others for the agent's lookup",
        )
    )


def mss_chain(interface: str) -> str:
    """Return the chain that clamps the MSS of forwarded TCP connections to a tunnel's MTU.

    Client and server know only their own links' MTU, and many never get the ICMP error that would
    tell them.
    """
    clamp = "tcp flags syn / syn,rst tcp option maxseg size set rt mtu"
    rules = f'iifname "{interface}" {clamp}', f'oifname "{interface}" {clamp}'
    return base_chain(
        "mss_clamp",
        "forward",
        "filter",
        *rules,
        comment="Clamp the TCP MSS to the MTU of the tunnel",
    )


def tunnel_chain(names: Mapping[Interface, str], data_port: int, control_port: int) -> str:
    """Return the chain that keeps the tunnels' own packets out of the overlay.

    WireGuard answers to the source of a peer's last packet. If that is an overlay address, the
    answer enters the tunnel again, without end. Policy routing cannot prevent this: wireguard-go
    names the interface on which the packet arrived, and then IPv4 sends even without a route.
    Forwarded packets do not pass this hook, so hosts behind a router may use the same ports.
    """
    return base_chain(
        "tunnels",
        "output",
        "filter",
        f'oifname "{names[Interface.DATA]}" udp sport {{ {data_port}, {control_port} }} drop',
        f'oifname "{names[Interface.CONTROL]}" udp sport {control_port} drop',
        comment="Prevent routing loops: WireGuard's own packets enter no tunnel",
    )


def cookie_chains(fwmark: int, servers: Collection[Endpoint] = ()) -> str:
    """Return the chains that rate-limit WireGuard handshakes with a cookie, except the agent's own.

    A server under load accepts only a few of them per source address. The clients of an exit and a
    masqueraded network send from this host's address too. They could otherwise use up that
    allowance, and so keep the host from its servers and from hearing of their own revocation.
    """
    meters = Meters()
    rate = PacketRate(COOKIES_PER_S, COOKIE_BURST)
    within_share = (
        meters.within_rate(f"cookies{source.suffix}", f"{source.key} . {destination.key}", rate)
        for source, destination in zip(
            addresses(SUBNET_PREFIX), addresses(field="daddr"), strict=True
        )
    )
    from_users = {
        f"{FAMILIES[address.version]} daddr {address} udp dport {port}"
        f" {_MAY_HIDE_HANDSHAKES} meta skuid != 0"
        for address, first_port in servers
        for port in (first_port, _SECOND_SERVER_PORT)
    }
    return (
        chain(
            "cookie_share",
            f"{marks.match(fwmark)} accept",
            'oifname "lo" accept',
            *(f"{match} accept" for match in within_share),
            "drop",
        )
        + base_chain(
            "cookies",
            "postrouting",
            LAST_PRIORITY - 1,
            *(f"{handshake} goto cookie_share" for handshake in COOKIE_HANDSHAKES),
            *(f"{packet} goto cookie_share" for packet in sorted(from_users)),
            comment="Rate-limit handshakes with a cookie that do not come from this host's tunnels",
        )
        + meters.declarations()
    )


def message_chains(names: Mapping[Interface, str], data_port: int, mtu: int) -> str:
    """Return the chains that limit the size and per-sender rate of messages to the agent.

    All senders share one socket, and only the kernel can drop a flood before it fills that. A
    sender is an IPv4 or relay address, an IPv6 network, or loopback. WireGuard's messages have
    other types, and no limit. A datagram whose type cannot be read counts as a message, because
    IPv6 fragments are filtered one by one, and the first may end after the UDP header.
    """
    control = f'"{names[Interface.CONTROL]}"'
    types = ", ".join(str(int(kind)) for kind in MESSAGE_TYPES)
    rate = PacketRate(MESSAGES_PER_S, MESSAGE_BURST)
    network_rates = {
        length: PacketRate(shares * rate.per_s, shares * rate.burst)
        for length, shares in SHARES_PER_NETWORK.items()
    }
    ipv4, ipv6 = addresses()
    relayed = ipv6._replace(match=f"iifname {control}")
    meters = Meters()
    return (
        chain("sender_networks", *meters.limit_networks("sender_networks", network_rates))
        + chain(
            "messages",
            f'iifname "{names[Interface.DATA]}" drop',
            f"udp length > {max(mtu, _ETHERNET_MTU) + _EARLY_OVERHEAD} drop",
            f'iifname "lo" {rate.excess} drop',
            *meters.limit("senders", (ipv4, relayed), each=rate),
            f"iifname != {control} jump sender_networks",
        )
        + base_chain(
            "input",
            "input",
            "filter",
            f"udp dport {data_port} @th,64,8 != {{ {types} }} accept",
            f"udp dport {data_port} jump messages",
            comment="Limit the size and rate of messages to the agent on the data port, per source",
        )
        + meters.declarations()
    )
