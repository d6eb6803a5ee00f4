"""The nftables chains that masquerade: for a LAN without a route back, and at an exit node.

They have a table of their own, so only these hosts need the kernel's modules for NAT. Which
destinations a peer may reach is decided before, by ``firewall.destination_chains``.
"""

from collections.abc import Collection

from wgmap.addresses import IPNetwork
from wgmap_agent.core.types import Identity
from wgmap_agent.host.firewall import address_rules

# Masquerading keeps a client's source port if it can. With the port of a tunnel or a service of the
# exit, a client would get the packets that were meant for that. These are ephemeral ports.
EXIT_PORTS = "32768-49151"


def chains(data: str, identity: Identity, networks: Collection[IPNetwork]) -> str:
    """Return the table's chains, if any. Packets to ``networks`` get the router's own address."""
    if not (networks or identity.is_exit):
        return ""
    lines = [
        *(_exit_chains(data, identity) if identity.is_exit else ()),
        "chain from_overlay {",
        # Hosts of these networks need no help to reach each other.
        *address_rules("saddr", networks, "goto to_internet" if identity.is_exit else "accept"),
        *address_rules("daddr", networks, "masquerade"),
        *(["goto to_internet"] if identity.is_exit else []),
        "}",
        "chain translation {",
        "type nat hook postrouting priority srcnat; policy accept;",
        f'oifname {{ "lo", "{data}" }} accept',
        f"meta mark {identity.fwmark:#x} accept",  # The underlay may use the overlay's addresses.
        *address_rules("saddr", identity.overlay, "goto from_overlay"),
        "}",
    ]
    return "\n".join(lines)


def _exit_chains(data: str, identity: Identity) -> list[str]:
    """Return the chains that masquerade towards the Internet, and admit only its replies."""
    return [
        "chain as_exit {",
        f"meta l4proto {{ tcp, udp }} masquerade to :{EXIT_PORTS} fully-random",
        "masquerade",
        "}",
        "chain to_internet {",
        *address_rules("daddr", identity.internet, "goto as_exit"),
        "}",
        "chain replies {",
        "ct direction reply accept",
        "drop",
        "}",
        # NAT skips a packet that belongs to no connection, which would leave with its own source.
        "chain untranslated {",
        "ct state invalid,untracked drop",
        "}",
        "chain outbound {",
        *address_rules("daddr", identity.internet, "goto untranslated"),
        "}",
        "chain inbound {",
        *address_rules("saddr", identity.internet, "goto replies"),
        "}",
        "chain forwarded {",
        "type filter hook forward priority filter; policy accept;",
        f'oifname "{data}" goto inbound',
        *address_rules("saddr", identity.overlay, "goto outbound"),
        "}",
    ]
