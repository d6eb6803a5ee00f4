"""Rate-limits the packets and lookups that each user, container and LAN host causes the agent.

Only the kernel knows a packet's user and its source before NAT, and only the kernel can drop a
flood before it fills the TUN. Packets into established tunnels have no limit. Neither have those of
root and the agent, which share a fair queue in the agent (``core.data.first_packets``). The
kernel's own packets are replies, so they count for their destination.
"""

import os
from collections.abc import Sequence

from wgmap.net.nftables.meters import USERS, Meters, PacketRate, Senders, addresses
from wgmap.net.nftables.syntax import address_sets, base_chain, chain
from wgmap_agent.host.firewall import drops

PACKETS_PER_S = 2_000
PACKET_BURST = 2_000  # twice the early packets of a contact
DESTINATIONS_PER_S = 200  # a fifth of the agent's lookups
DESTINATION_BURST = 1_000
_COUNTED_S = 1  # A destination counts once in this time, for which the agent remembers any answer.
_BEFORE_SOURCE_NAT = 90


def share_chains(data: str) -> str:
    """Return the chains that limit the packets for the agent on the interface ``data``.

    They need the chain ``established`` in their table, which accepts the other packets.
    """
    packets = PacketRate(PACKETS_PER_S, PACKET_BURST)
    destinations = PacketRate(DESTINATIONS_PER_S, DESTINATION_BURST)
    refuse = drops.TOO_MANY_CONTACTS.verdict
    meters = Meters()

    def share_chain(kind: str, senders: Sequence[Senders]) -> str:
        return chain(
            f"{kind}_share",
            *meters.limit(f"{kind}_packets", senders, each=packets, verdict=refuse),
            "ip daddr @looked_up4 accept",
            "ip6 daddr @looked_up6 accept",
            *meters.limit(f"{kind}_lookups", senders, each=destinations, verdict=refuse),
            "add @looked_up4 { ip daddr }",
            "add @looked_up6 { ip6 daddr }",
        )

    return (
        drops.chains(drops.TOO_MANY_CONTACTS)
        + address_sets("looked_up", _COUNTED_S)
        + share_chain("user", USERS)
        + share_chain("source", addresses())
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
            *meters.limit("answers", addresses(field="daddr"), each=packets, verdict=refuse),
            comment="Rate-limit packets and lookups for addresses without a tunnel, per"
            " user and source",
        )
        + meters.declarations()
    )
