"""The chains that keep a host from forwarding between its other networks, if it did not before.

Linux switches forwarding on for all interfaces at once. A neighbour on a router's uplink could then
reach its LAN. So in each IP version that wgmap has switched on, only wgmap's own packets pass.
"""

from collections.abc import Collection

from wgmap.net.nftables.syntax import base_chain, chain, dynamic_set, interfaces
from wgmap.protocol.shared_gateways import LINK_PREFIX
from wgmap_agent.config import AgentConfig
from wgmap_agent.host.firewall import drops
from wgmap_agent.host.firewall.chains import FIRST_PRIORITY

BASE_CHAIN = "forwarding_guard"
# With br_netfilter, frames that stay within one bridge pass the forward hook too, even while
# forwarding is off. nft cannot compare two interfaces, so a set has each bridge paired with itself.
BRIDGES = dynamic_set("bridges", "type iface_index . iface_index", timeout_s=60)
WITHIN_A_BRIDGE = (
    'meta iifkind "bridge" update @bridges { iif . iif }',
    "iif . oif @bridges accept",
)


def chains(config: AgentConfig, versions: Collection[int], containers: Collection[str]) -> str:
    """Return the chains that forward ``versions`` only from or to a tunnel or a container.

    ``containers`` are the bridges of an engine such as Docker. It would have switched forwarding on
    itself, and has its own rules. So has a shared gateway on this host, for its tenants' links.
    """
    own = interfaces(config.data.interface, config.gateway.interface, *containers)
    return (
        drops.chains(drops.NOT_OURS)
        + BRIDGES
        + chain(
            "forwarded",
            f"iifname {own} accept",
            f"oifname {own} accept",
            f'iifname "{LINK_PREFIX}*" accept',
            f'oifname "{LINK_PREFIX}*" accept',
            *WITHIN_A_BRIDGE,
            drops.NOT_OURS.verdict,
        )
        + base_chain(
            BASE_CHAIN,
            "forward",
            FIRST_PRIORITY,
            *(f"meta nfproto ipv{version} goto forwarded" for version in sorted(versions)),
            comment="wgmap has switched forwarding on: forward nothing between other networks",
        )
    )
