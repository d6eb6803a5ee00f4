"""Decides which dropped packets indicate a fault of the host, and which are only worth a note.

Others can cause a drop at will. So it is a problem only if the host's own setup confirms it.
"""

from collections.abc import Collection, Iterator

from wgmap_agent.core.problems import Note
from wgmap_agent.host.firewall import drops
from wgmap_agent.host.firewall.table import Table
from wgmap_agent.host.names import underlay_dns


def faults(
    samples: Collection[drops.Sample], table: Table, tunnels: Collection[str]
) -> Iterator[Note]:
    """Yield the host's problems that samples of dropped packets reveal.

    These are an unreachable DNS resolver, and another firewall that forwards nothing from one of
    the interfaces ``tunnels``.
    """
    unforwarded = {each.interface: each for each in samples if each.reason is drops.FIREWALL}
    for interface, sample in unforwarded.items():
        if interface in tunnels and (closed := table.find_closed_chain(interface)):
            what = f"the firewall's chain {closed} forwards nothing from {interface}"
            yield Note(what, sample.note().fix)
    for resolver in dict.fromkeys(each.destination for each in samples if _is_for_resolver(each)):
        what = f"the resolver {resolver} is out of reach, because {drops.NOT_PUBLIC.why}"
        yield Note(what, drops.NO_RESOLVER.fix)


def _is_for_resolver(sample: drops.Sample) -> bool:
    if sample.reason is drops.NOT_PUBLIC:
        return sample.destination in underlay_dns.configured_servers()
    return sample.reason is drops.NO_RESOLVER
