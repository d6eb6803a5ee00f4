"""Gives each user, container and routed machine a share of the agent's time and lookups.

Only the kernel knows a packet's user and its source before NAT, and only the kernel can drop a
flood before it fills the TUN. Packets into established tunnels have no limit. Neither have those of
root and the agent, which take turns in the agent (``core.data.first_packets``). The kernel's own
packets are answers, so they count for their destination.
"""

import os

from wgmap.net.nftables.syntax import base_chain, chain, dynamic_set, meters, over_rate
from wgmap_agent.host.firewall import drops

PACKETS_PER_S = 2_000
PACKET_BURST = 2_000  # twice the early packets of a contact
DESTINATIONS_PER_S = 200  # a fifth of the agent's lookups
DESTINATION_BURST = 1_000
_PAID_S = 1  # A destination counts once in this time, for which the agent remembers any answer.
_METER_S = 10  # Any bucket is full again by then.
_BEFORE_SOURCE_NAT = 90


def share_chains(data: str) -> str:
    """Return the chains that limit the packets for the agent on the interface ``data``.

    They need the chain ``established`` in their table, which accepts the other packets.
    """
    too_many_packets = over_rate(PACKETS_PER_S, PACKET_BURST)
    too_many_destinations = over_rate(DESTINATIONS_PER_S, DESTINATION_BURST)
    accept_paid = "ip daddr @paid4 accept", "ip6 daddr @paid6 accept"
    note_paid = "add @paid4 { ip daddr }", "add @paid6 { ip6 daddr }"
    refuse = drops.TOO_MANY_CONTACTS.verdict
    return (
        drops.chains(drops.TOO_MANY_CONTACTS)
        + meters("paid", _PAID_S)
        + meters("answers", _METER_S)
        + meters("source_packets", _METER_S)
        + meters("source_lookups", _METER_S)
        + dynamic_set("user_packets", "typeof meta skuid", _METER_S)
        + dynamic_set("user_lookups", "typeof meta skuid", _METER_S)
        + chain(
            "user_share",
            f"update @user_packets {{ meta skuid {too_many_packets} }} {refuse}",
            *accept_paid,
            f"update @user_lookups {{ meta skuid {too_many_destinations} }} {refuse}",
            *note_paid,
        )
        + chain(
            "source_share",
            f"update @source_packets4 {{ ip saddr {too_many_packets} }} {refuse}",
            f"update @source_packets6 {{ ip6 saddr {too_many_packets} }} {refuse}",
            *accept_paid,
            f"update @source_lookups4 {{ ip saddr {too_many_destinations} }} {refuse}",
            f"update @source_lookups6 {{ ip6 saddr {too_many_destinations} }} {refuse}",
            *note_paid,
        )
        + base_chain(
            "shares",
            "postrouting",
            _BEFORE_SOURCE_NAT,
            f'oifname != "{data}" accept',
            "jump established",
            f"meta skuid {os.geteuid()} accept",  # A gateway sends the packets of devices again.
            "meta skuid != 0 goto user_share",
            "meta iif != 0 goto source_share",
            "meta skuid 0 accept",
            f"update @answers4 {{ ip daddr {too_many_packets} }} {refuse}",
            f"update @answers6 {{ ip6 daddr {too_many_packets} }} {refuse}",
        )
    )
