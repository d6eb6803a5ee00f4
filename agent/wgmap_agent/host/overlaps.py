"""Divides the addresses that both the overlay and a link of this host use between the two.

The overlay does, unless the host's own file names them. DHCP and router advertisements have no say:
any neighbour can send those, and would then get the packets for a peer in the clear.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_network

from wgmap.addresses import IPNetwork
from wgmap.internet import subtract
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_covered, is_inside
from wgmap_agent.core.problems import Note
from wgmap_agent.core.types import PeerStatus

SETTING = "underlay.local_networks"


def offered(
    config: AgentConfig, lans: Collection[IPNetwork], connected: Collection[IPNetwork]
) -> list[IPNetwork]:
    """Return the ``connected`` networks of which this host is the router, or offers to be.

    ``lans`` are the networks of the host and of its group.
    """
    own = (*config.agent.routes, *lans)
    return [network for network in connected if is_covered(network, own)]


def hidden(
    config: AgentConfig, lans: Collection[IPNetwork], connected: Mapping[IPNetwork, str]
) -> dict[IPNetwork, str]:
    """Return the parts of the ``connected`` networks that the overlay takes, with their links."""
    kept = (*config.underlay.local_networks, *offered(config, lans, connected), *lans)
    return {
        part: interface
        for network, interface in connected.items()
        for part in shared(network, config.agent.overlay)
        if subtract([part], kept)
    }


def notes(
    config: AgentConfig, lans: Collection[IPNetwork], connected: Mapping[IPNetwork, str]
) -> Iterator[Note]:
    """Name the networks that the overlay hides, and the parts of the overlay that are hidden."""
    for network, interface in hidden(config, lans, connected).items():
        what = f"the overlay hides the machines in {network} on {interface}"
        yield Note(what, f"to reach them, such as a DNS server, name them in {SETTING}")
    for network in config.underlay.local_networks:
        for part in shared(network, config.agent.overlay):
            what = f"the local network {part} hides the peers with addresses in it"
            yield Note(what, f"to reach them, remove it from {SETTING}")


def peers_inside(peers: Iterable[PeerStatus], lans: Collection[IPNetwork]) -> Iterator[Note]:
    """Name the peers whose addresses a router's own networks have too."""
    for peer in peers if lans else ():
        for prefix in map(ip_network, peer.eids):
            if prefix.num_addresses == 1 and is_covered(prefix, lans):
                what = f"a network of this router hides the peer at {prefix.network_address}"
                yield Note(what, "give that peer an address outside of it: wgmap peer set")


def shared(network: IPNetwork, overlay: Collection[IPNetwork]) -> list[IPNetwork]:
    """Return the parts of a network that lie in the overlay."""
    if is_covered(network, overlay):
        return [network]
    return [prefix for prefix in overlay if is_inside(prefix, network)]
