"""The chains that masquerade: for a LAN without a route back, at an exit, and at its client.

They have a table of their own, so only these hosts need the kernel's modules for NAT. Which
destinations a peer may reach is decided before, by ``border``.
"""

from collections.abc import Collection

from wgmap.addresses import IPNetwork
from wgmap.net.nftables.syntax import (
    address_rules,
    base_chain,
    chain,
    interfaces,
)
from wgmap.net.nftables.text_rules import twinned
from wgmap_agent.core.types import Identity
from wgmap_agent.host import marks
from wgmap_agent.host.firewall import drops
from wgmap_agent.host.firewall.chains import FIRST_PRIORITY

# Masquerading keeps a client's source port if it can. With the port of a tunnel or a service of the
# exit, a client would get the packets that were meant for that. These are ephemeral ports.
EXIT_PORTS = range(32768, 49152)


def chains(
    data: str,
    identity: Identity,
    networks: Collection[IPNetwork],
    downlinks: Collection[str],
    routed: Collection[IPNetwork] = (),
) -> str:
    """Return the source NAT chains, if the host needs any.

    Packets to ``networks`` get the router's own address there. Packets from the interfaces
    ``downlinks`` get its overlay address, but only on their way to the Internet through an exit.
    An exit leaves the sources in ``routed`` as they are.
    """
    if not (networks or downlinks or identity.is_exit):
        return ""
    from_downlinks = f'iifname {interfaces(*downlinks)} oifname "{data}" goto to_exit'
    return (
        (_exit_chains(data, identity, routed) if identity.is_exit else "")
        + (_client_chain(identity) if downlinks else "")
        + chain(
            "from_overlay",
            # Hosts of these networks need no NAT to reach each other.
            *address_rules("saddr", networks, "goto to_internet" if identity.is_exit else "accept"),
            *address_rules("daddr", networks, "masquerade"),
            *(["goto to_internet"] if identity.is_exit else []),
        )
        + base_chain(
            "translation",
            "postrouting",
            "srcnat",
            *([from_downlinks] if downlinks else []),
            f"oifname {interfaces('lo', data)} accept",
            # The underlay may use the overlay's addresses.
            f"{marks.match(identity.fwmark)} accept",
            *address_rules("saddr", identity.overlay, "goto from_overlay"),
            kind="nat",
            comment="Masquerade towards a LAN, the Internet or the exit",
        )
        # A flow that began without NAT would keep its overlay source after the repair.
        + twinned("forwarded", "translation")
    )


def _client_chain(identity: Identity) -> str:
    """Return the chain that masquerades a LAN to the exit. ``border`` has checked the source."""
    return chain(
        "to_exit",
        # A LAN in the overlay keeps its addresses, and so its own rights.
        *address_rules("saddr", identity.overlay, "accept"),
        *address_rules("daddr", identity.internet, "masquerade"),
    )


def _exit_chains(data: str, identity: Identity, routed: Collection[IPNetwork]) -> str:
    """Return the chains that masquerade towards the Internet, and admit only its replies."""
    ports = f"{EXIT_PORTS[0]}-{EXIT_PORTS[-1]}"
    with_ports = f"meta l4proto {{ tcp, udp }} masquerade to :{ports} fully-random"
    return (
        drops.chains(drops.NO_REPLY, drops.NO_NAT)
        + chain("as_exit", with_ports, "masquerade")
        + chain(
            "to_internet",
            *address_rules("saddr", routed, "accept"),
            *address_rules("daddr", identity.internet, "goto as_exit"),
        )
        + chain("replies", "ct direction reply accept", drops.NO_REPLY.verdict)
        + chain(
            "untranslated",
            # NAT skips a packet without a connection, which would leave with its own source.
            f"ct state invalid,untracked {drops.NO_NAT.verdict}",
            # Without ports, NAT cannot tell a client's replies from the exit's own GRE or ESP.
            f"meta l4proto != {{ tcp, udp, icmp, ipv6-icmp }} {drops.NO_NAT.verdict}",
        )
        + chain("outbound", *address_rules("daddr", identity.internet, "goto untranslated"))
        + chain("inbound", *address_rules("saddr", identity.internet, "goto replies"))
        + base_chain(
            "forwarded",
            "forward",
            FIRST_PRIORITY,
            f'oifname "{data}" goto inbound',
            *address_rules("saddr", routed, "accept"),
            *address_rules("saddr", identity.overlay, "goto outbound"),
            comment="Exit: forward only what NAT can translate, and only replies back",
        )
    )
