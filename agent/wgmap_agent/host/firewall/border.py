"""Anti-spoofing on a host: where packets with an overlay address may enter and leave.

Programs and access rules trust an overlay address because WireGuard has checked it. But Linux
accepts any source, and each of its own addresses, on any interface. So these chains list what is
accepted, and drop the rest; docs/internals/packet-filter.md shows them as tables. They track no
connections. Start reading at ``chains``.
"""

import ipaddress
from collections.abc import Collection
from typing import NamedTuple

from wgmap.addresses import IPNetwork
from wgmap.net.nftables.inner_interface import BEFORE_DEFRAGMENTATION
from wgmap.net.nftables.syntax import (
    DROP_FIRST_FRAGMENTS,
    ICMP_ERRORS,
    LATER_FRAGMENTS,
    SKIP_LATER_FRAGMENTS,
    address_rules,
    base_chain,
    chain,
    interfaces,
    quoted_rules,
)
from wgmap.protocol.dns import DNS_PORT
from wgmap_agent.host import marks
from wgmap_agent.host.firewall import drops
from wgmap_agent.host.firewall.chains import LAST_PRIORITY, LINK_SCOPE

BASE_CHAINS = "prerouting", "local_antispoof", "postrouting"
DHCP_CLIENT_PORT = 68
DHCP_SERVER_PORT = 67
TO_DHCP_SERVER = f"udp sport {DHCP_CLIENT_PORT} udp dport {DHCP_SERVER_PORT}"
NEIGHBOUR_DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"
_FROM_DHCP_SERVER = f"udp sport {DHCP_SERVER_PORT} udp dport {DHCP_CLIENT_PORT}"
_UNSPECIFIED = ipaddress.ip_network("0.0.0.0/32"), ipaddress.ip_network("::/128")
_FIRST_CLIENT_PORT = 32768
_STRICT_RPF = "fib saddr . iif oif exists"  # the strict reverse path check (RFC 3704, 2.2)
_FOR_THIS_HOST = "fib daddr type { local, broadcast, multicast, anycast }"


class Border(NamedTuple):
    """The interfaces and addresses by which a host's anti-spoofing rules classify packets."""

    data: str  # the interface of the tunnels
    inner: Collection[str]  # of the control tunnels and of devices, which have their own chains
    containers: Collection[str]  # their interfaces
    overlay: Collection[IPNetwork]
    routed: Collection[IPNetwork]  # into the tunnels: the overlay, or with an exit, everything
    served: Collection[IPNetwork]  # the prefixes of this host, and those that it holds now
    shared: Collection[IPNetwork]  # the prefixes of its group
    internet: Collection[IPNetwork]  # if it is an exit
    closed: Collection[IPNetwork]  # the parts of that on the exit's own links
    addresses: Collection[IPNetwork]  # in the overlay: those of this host and of its group
    networks: Collection[IPNetwork]  # of which this host is the router now
    offered: Collection[IPNetwork]  # directly connected, and it could become their router
    local: Collection[IPNetwork]  # that the host's file takes out of the overlay
    hidden: Collection[IPNetwork]  # directly connected, but the overlay has their addresses
    ports: Collection[int]  # of WireGuard
    fwmark: int  # of WireGuard's packets
    user: int  # the agent's

    @property
    def on_links(self) -> tuple[IPNetwork, ...]:
        """The parts of the overlay that the host reaches without a tunnel."""
        return (*self.networks, *self.offered, *self.local)


def chains(border: Border) -> str:
    """Return the anti-spoofing chains for incoming, locally generated and outgoing packets."""
    refusals = drops.chains(
        drops.WRONG_SOURCE,
        drops.NO_TUNNEL,
        drops.NO_ROUTE,
        drops.FOREIGN_SOURCE,
        drops.NOT_SERVED,
        drops.IN_THE_CLEAR,
    )
    return (
        refusals
        + _prerouting_chains(border)
        + _local_user_chains(border)
        + _postrouting_chains(border)
    )


def _prerouting_chains(border: Border) -> str:
    """Return the prerouting chains, which check the addresses of incoming packets.

    They precede NAT, so a published port of a container and the answers to masqueraded packets have
    this host's address. They also precede reassembly, in which a neighbour's fragment could
    complete a peer's datagram.
    """
    # WireGuard checks only the source.
    from_tunnels = chain(
        "from_tunnels",
        *address_rules("daddr", border.served, "accept"),
        *address_rules("daddr", border.closed, drops.NOT_SERVED.verdict),
        *address_rules("daddr", border.internet, "accept"),
        drops.NOT_SERVED.verdict,
    )
    return (
        from_tunnels
        + _from_links(border)
        + _errors(border)
        + base_chain(
            "prerouting",
            "prerouting",
            BEFORE_DEFRAGMENTATION,
            f'iifname "{border.data}" goto from_tunnels',
            f"iifname {interfaces('lo', *border.inner)} accept",
            # A socket for both IP versions would report such a source as one of IPv4.
            "ip6 saddr ::ffff:0:0/96 drop",
            *(f"{error} jump errors" for error in ICMP_ERRORS),
            *address_rules("saddr", border.overlay, "jump overlay_source"),
            *address_rules("daddr", border.routed, "goto overlay_destination"),
            comment="Anti-spoofing and reverse path check for overlay addresses, before reassembly",
        )
    )


def _errors(border: Border) -> str:
    """Return the chain that drops ICMP errors from the underlay about tunnelled packets."""
    return chain(
        "errors",
        *DROP_FIRST_FRAGMENTS,
        *quoted_rules("daddr", border.on_links, "return"),
        *quoted_rules("daddr", border.overlay, "drop"),
        *([f"iifname {interfaces(*border.containers)} return"] if border.containers else []),
        *quoted_rules("saddr", border.addresses, "drop"),
    )


def _from_links(border: Border) -> str:
    """Return the chains that check overlay addresses in packets from the underlay."""
    ports = ", ".join(map(str, sorted(border.ports)))
    to_wireguard = f"udp dport {{ {ports} }} fib daddr type local jump wireguard"
    wireguard = chain("wireguard", *SKIP_LATER_FRAGMENTS, "accept")
    dns_answer = f"udp sport {DNS_PORT} udp dport >= {_FIRST_CLIENT_PORT}"
    # The underlay may use the overlay's addresses. No program takes these packets for a peer's.
    underlay = chain(
        "underlay",
        *(f"{error} accept" for error in ICMP_ERRORS),
        f"{NEIGHBOUR_DISCOVERY} accept",
        f"{_FROM_DHCP_SERVER} accept",
        *address_rules("saddr", border.hidden, f"{dns_answer} accept"),
        # Later fragments have no port, and are useless without the first one.
        *(f"{match} accept" for match in LATER_FRAGMENTS),
    )
    source = chain(
        "overlay_source",
        # Forwarded, such a packet would open a connection in our name.
        *address_rules("saddr", border.addresses, drops.WRONG_SOURCE.verdict),
        to_wireguard,
        *address_rules("saddr", (*border.local, *LINK_SCOPE, *_UNSPECIFIED), "return"),
        *address_rules("saddr", (*border.networks, *border.offered), f"{_STRICT_RPF} return"),
        *address_rules("daddr", border.addresses, drops.WRONG_SOURCE.verdict),
        f"{_FOR_THIS_HOST} jump underlay",
        drops.WRONG_SOURCE.verdict,
    )
    from_containers = f"iifname {interfaces(*border.containers)} {_STRICT_RPF} accept"
    destination = chain(
        "overlay_destination",
        to_wireguard,
        *address_rules("saddr", border.networks, "accept"),
        *([from_containers] if border.containers else []),
        *address_rules("daddr", border.addresses, drops.NO_TUNNEL.verdict),
        f'fib daddr type local fib saddr oifname "{border.data}" meta mark 0 goto rpf_underlay',
        f"{_FOR_THIS_HOST} accept",
        *address_rules("daddr", border.on_links, "accept"),
        # Such a packet enters a tunnel only if the host's own NAT gives it our address.
        f"{_STRICT_RPF} accept",
        drops.WRONG_SOURCE.verdict,
    )
    # Replies to the Internet go past an exit, so a container must not forge their cause. With the
    # mark, the reverse path is that of the underlay.
    with_mark = f"meta mark set {border.fwmark:#x} fib saddr . mark . iif oif exists"
    rpf = chain("rpf_underlay", f"{with_mark} meta mark set 0 accept", drops.WRONG_SOURCE.verdict)
    return wireguard + underlay + source + rpf + destination


def _local_user_chains(border: Border) -> str:
    """Return the chains that keep local users from spoofing source addresses.

    With IP_FREEBIND any user can forge an IPv6 source: that of a peer towards a local service, or
    that of a routed network towards a peer. IPv4 demands a capability for that.
    """
    return (
        chain("own_source", "fib saddr type local accept", "drop")
        + chain(
            "from_users",
            *address_rules("saddr", (*border.addresses, *LINK_SCOPE), "accept"),
            f"oifname {interfaces(border.data, *border.inner)} goto own_source",
            *address_rules("saddr", border.routed, "goto own_source"),
            *address_rules("daddr", border.overlay, "goto own_source"),
        )
        + base_chain(
            "local_antispoof",
            "output",
            "raw",
            f"meta nfproto ipv6 meta skuid != 0 meta skuid != {border.user} goto from_users",
            comment="Keep local users from forging IPv6 sources of the overlay",
        )
    )


def _postrouting_chains(border: Border) -> str:
    """Return the postrouting chains, which keep overlay packets from leaking to the underlay.

    Routes cannot ensure that: they disappear with their interface, and other programs put their
    rules in front of ours.
    """
    own_sources = (*border.served, *border.shared, *border.internet)
    return (
        chain(
            "to_links",
            f"{marks.match(border.fwmark)} accept",
            *address_rules("daddr", (*border.on_links, *LINK_SCOPE), "accept"),
            f"{NEIGHBOUR_DISCOVERY} accept",
            # Only a socket that is bound to the link gets here, as those of systemd-resolved are.
            *address_rules("daddr", border.hidden, f"{TO_DHCP_SERVER} accept"),
            *address_rules("daddr", border.hidden, f"udp dport {DNS_PORT} accept"),
            drops.IN_THE_CLEAR.verdict,
        )
        + chain(
            "to_tunnels",
            *address_rules("daddr", border.networks, drops.NO_ROUTE.verdict),
            *address_rules("saddr", own_sources, "accept"),
            *address_rules("daddr", LINK_SCOPE, "drop"),  # The kernel's multicast needs no note.
            # The agent would refuse these too, but a neighbour could flood it with them.
            f"meta iif != 0 {drops.FOREIGN_SOURCE.verdict}",
        )
        + base_chain(
            "postrouting",
            "postrouting",
            LAST_PRIORITY,
            f'oifname "{border.data}" goto to_tunnels',
            f"oifname {interfaces('lo', *border.inner)} accept",
            *address_rules("daddr", border.overlay, "goto to_links"),
            comment="Keep overlay packets off other links, and foreign sources out of the tunnels",
        )
    )
