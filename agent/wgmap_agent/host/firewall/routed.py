"""The chains that open the devices of a gateway's routed networks to the Internet (ADR 47).

A gateway forwards to a device only what conntrack knows as a reply, or what these chains have
exempted from conntrack. So without them, as under a policy, nothing is open. With them, a scan from
the Internet makes no conntrack entry, and a customer's connections count against no quota.

Hosts with an agent stay tracked, even in a routed network. Otherwise each scanned address would
cost a lookup.
"""

from collections.abc import Collection

from wgmap.addresses import IPNetwork
from wgmap.net.nftables.syntax import address_rules, base_chain, chain, interfaces
from wgmap.net.nftables.text_rules import twinned
from wgmap_agent.config import AgentConfig


def chains(config: AgentConfig, pools: Collection[IPNetwork]) -> str:
    """Return the chains that exempt traffic between ``pools`` and the Internet from conntrack."""
    overlay = config.agent.overlay
    devices = config.gateway.interface
    inner = interfaces("lo", devices, config.data.interface, config.control.interface)
    return (
        chain(
            "from_routed",
            *address_rules("daddr", overlay, "accept"),
            *address_rules("saddr", pools, "notrack"),
        )
        + base_chain(
            "routed",
            "prerouting",
            "raw",
            f'iifname "{devices}" goto from_routed',
            f"iifname {inner} accept",
            *address_rules("saddr", overlay, "accept"),
            *address_rules("daddr", pools, "notrack"),
            comment="Do not track traffic between the Internet and the devices of routed networks",
        )
        + twinned("routed")
    )
