"""The chains that find the packets which another program's firewall does not forward.

One chain precedes those of other programs at the forward hook, and takes samples. Another follows
them, and deletes the sample of each packet that has passed. So the remaining samples were dropped.
"""

from collections.abc import Collection

from wgmap.net.nftables.syntax import base_chain, chain, dynamic_set, interfaces
from wgmap_agent.host.firewall import drops
from wgmap_agent.host.firewall.chains import FIRST_PRIORITY, LAST_PRIORITY

PASSING = "passing"  # the set of the tunnels' interfaces from which a packet has passed lately
PASSING_S = 10
SAMPLES_PER_S = 10


def chains(tunnels: Collection[str]) -> str:
    """Return the chains that detect another firewall's drops of packets from or to ``tunnels``."""
    names = interfaces(*tunnels)
    sample = f"limit rate {SAMPLES_PER_S}/second goto add_sample"
    return (
        drops.sets(drops.FIREWALL)
        + dynamic_set(PASSING, "type ifname", PASSING_S, size=4)
        + chain("add_sample", *drops.records("add", drops.FIREWALL))
        + chain("delete_sample", *drops.records("delete", drops.FIREWALL))
        + base_chain(
            "before_firewall",
            "forward",
            FIRST_PRIORITY + 2,  # after our own chains and their twins
            f"iifname {names} {sample}",
            f"oifname {names} {sample}",
            comment="Diagnosis only: sample forwarded packets before the host's own firewall",
        )
        + base_chain(
            "after_firewall",
            "forward",
            LAST_PRIORITY - 2,  # before the access rules of devices
            f"iifname {names} update @{PASSING} {{ iifname }} goto delete_sample",
            f"oifname {names} goto delete_sample",
            comment="Diagnosis only: delete the samples of packets that the host's own"
            " firewall has passed",
        )
    )
