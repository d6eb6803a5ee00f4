"""Resolves overlaps between the overlay and this host's directly connected networks.

**The problem.** A host may be plugged into a LAN whose addresses also lie in its overlay. A packet
for such an address may then be meant for a peer or for a machine on the LAN, and only one of them
can get it.

**The rule.** The overlay wins, and so *hides* the LAN. DHCP and router advertisements have no say:
any neighbour can send those, and would then get the packets for a peer in the clear. The LAN wins
only if this host is its router or offers to be (``agent.routes``), or if the host's owner names it
in ``underlay.local_networks``. It then hides the peers with addresses in it.

**An example.** The overlay is 10.66.0.0/16 and fd66::/64. ``agent.routes`` has 10.66.7.0/24, and
``underlay.local_networks`` has 10.66.8.0/24. The functions return these connected networks:

==============  =============================  ==========  ===========  ==========  ========
connected       what it is                     ``shared``  ``offered``  ``hidden``  ``lost``
==============  =============================  ==========  ===========  ==========  ========
192.168.1.0/24  the uplink
10.66.7.0/24    a LAN that this host routes    yes         yes
10.66.8.0/24    a LAN that the owner keeps     yes
10.66.9.0/24    a LAN that nobody has named    yes                      yes         yes
fd66::5/128     the host's address on a link   yes                      yes
==============  =============================  ==========  ===========  ==========  ========

- ``shared`` is the mere overlap, whoever wins. Of a connected 10.0.0.0/8 it is 10.66.0.0/16.
- ``offered`` and ``hidden`` go to the packet filter (``host.firewall.border``). It lets the host
  use an offered network without a tunnel, but a hidden one only for what keeps the link working,
  such as DHCP and DNS.
- ``lost`` is what the owner is told about: the hidden networks that can have other machines.

So a packet for 10.66.9.1 goes into the overlay. ``wgmap-agent status`` shows a lost network as a
problem until the owner has set ``underlay.local_networks``, even to an empty list, and as a note
afterwards.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_network

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.internet import subtract
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import common_parts, is_covered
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
    return common_parts([network], overlay)
