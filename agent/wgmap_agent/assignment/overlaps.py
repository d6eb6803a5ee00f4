"""Resolves overlaps between the overlay and this host's directly connected networks.

The overlay wins, unless `agent.toml` names them. DHCP and router advertisements have no say:
any neighbour can send those, and would then get the packets for a peer in the clear. A host
that loses a network in this way has a problem until its owner has chosen, and a note afterwards.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_network

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.internet import subtract
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_covered, is_inside
from wgmap_agent.core.problems import Note
from wgmap_agent.core.types import PeerStatus

SETTING = "underlay.local_networks"
MAX_NAMED = 8  # hidden networks in one message. A neighbour's advertisements can add any number.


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
    """Return the parts of ``connected`` networks that the overlay shadows, with their links."""
    kept = (*config.underlay.local_networks, *offered(config, lans, connected), *lans)
    return {
        part: interface
        for network, interface in connected.items()
        for part in shared(network, config.agent.overlay)
        if subtract([part], kept)
    }


def lost(
    config: AgentConfig,
    lans: Collection[IPNetwork],
    connected: Mapping[IPNetwork, str],
    addresses: Iterable[IPAddress],
) -> dict[IPNetwork, str]:
    """Return the shadowed local networks that can have other machines, with their links.

    Linux gives an IPv6 address a route of its own, so the host's ``addresses`` are left out.
    """
    own = set(map(host_prefix, addresses))
    networks = hidden(config, lans, connected)
    return {network: interface for network, interface in networks.items() if network not in own}


def describe(networks: Mapping[IPNetwork, str]) -> str:
    """Return the message that overlay routes shadow these local networks."""
    places = [f"{network} on {interface}" for network, interface in networks.items()]
    more = f" and {len(places) - MAX_NAMED} more" if len(places) > MAX_NAMED else ""
    return f"the overlay hides the machines in {', '.join(places[:MAX_NAMED])}{more}"


def problems(config: AgentConfig, networks: Mapping[IPNetwork, str]) -> Iterator[Note]:
    """Yield a status problem if the overlay hides local networks, unless the operator has chosen.

    The operator chooses by setting ``underlay.local_networks``, even to an empty list.
    """
    if networks and not config.underlay.has_chosen:
        fix = (
            f"to reach them, such as a DNS server, name them in {SETTING}; to reach the peers with"
            " their addresses instead, set it to []. Then reload the agent"
        )
        yield Note(f"{describe(networks)}, and {SETTING} is not set", fix)


def notes(config: AgentConfig, networks: Mapping[IPNetwork, str]) -> Iterator[Note]:
    """Yield status notes on local networks that the overlay hides, or that hide peers."""
    if networks and config.underlay.has_chosen:
        fix = f"to reach them, such as a DNS server, name them in {SETTING}"
        yield Note(describe(networks), fix)
    for network in config.underlay.local_networks:
        for part in shared(network, config.agent.overlay):
            what = f"the local network {part} hides the peers with addresses in it"
            yield Note(what, f"to reach them, remove it from {SETTING}")


def peers_inside(peers: Iterable[PeerStatus], lans: Collection[IPNetwork]) -> Iterator[Note]:
    """Return notes on the peers whose addresses lie inside this router's own networks."""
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
