"""The policy rules that lead to the overlay's routing table, and the exceptions from them.

The rules take four consecutive priorities (docs/adr/0017-own-routing-table.md):

    first      relay addresses: our table; local networks inside the overlay: the main table
    first + 1  the tunnels' own packets, and packets to this host's prefixes: go to first + 3
    first + 2  everything else: our table, which has routes only for the overlay
    first + 3  nothing; the host's own rules follow

With an exit node our table has default routes too. Then all directly connected networks use the
main table, and the link's own addresses and DHCP skip ours.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import partial

from wgmap.addresses import IPNetwork
from wgmap.internet import subtract
from wgmap.net.iproute import Network
from wgmap.net.routes import LOCAL_TABLE, MAIN_TABLE, PROTOCOL, Action, Rule
from wgmap.wg.interface import PeerState
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_covered, is_inside, is_within
from wgmap_agent.host.firewall.chains import LINK_SCOPE
from wgmap_agent.host.firewall.exit_guard import DHCP_CLIENT_PORT

FIRST_PRIORITY = 4343  # unless other programs have rules before ours; a map server uses 4342
PRIORITIES = 4


def first_priority(host_rules: Iterable[Rule]) -> int:
    """Return the priority of our first rule, given the host's rules of one family.

    No fixed priority is safe: wg-quick and plain `ip rule add` put their rules in front of all
    others. So ours move in front of those, but stay behind the rules for the host's own addresses
    and for VRFs.
    """
    foreign = [rule for rule in host_rules if rule.protocol != PROTOCOL]
    behind = [rule.priority for rule in foreign if rule.table == LOCAL_TABLE or rule.is_vrf]
    floor = max(behind, default=0)
    candidates = [rule.priority - PRIORITIES for rule in foreign]
    return min([FIRST_PRIORITY, *(priority for priority in candidates if priority > floor)])


def server_interfaces(host_rules: Iterable[Rule]) -> set[str]:
    """Return the interfaces of a map server on this host, which has a blackhole rule for each."""
    return {
        rule.input_interface
        for rule in host_rules
        if rule.protocol == PROTOCOL and rule.action == Action.BLACKHOLE and rule.input_interface
    }


def policy_rules(
    config: AgentConfig,
    host_rules: Collection[Rule],
    local_networks: Collection[IPNetwork],
    relays: Collection[IPNetwork],
) -> Iterator[Rule]:
    """Yield our rules. ``local_networks`` are directly connected, and inside the overlay."""
    table = config.underlay.table
    for family in (4, 6):
        first = first_priority(rule for rule in host_rules if rule.family == family)
        rule = partial(Rule, family=family)
        for relay in _of_family(relays, family):  # The control interface carries relayed tunnels.
            yield rule(priority=first, destination=relay, table=table)
        for network in _of_family(local_networks, family):
            # Wider routes are ignored, so the rule has no effect once the network is gone.
            wider = network.prefixlen - 1
            yield rule(
                priority=first, destination=network, table=MAIN_TABLE, suppress_prefixlen=wider
            )
        skip = partial(rule, priority=first + 1, action=Action.GOTO, goto=first + 3)
        yield skip(fwmark=config.underlay.fwmark)
        # A strict reverse path filter looks up the way back for a tunnel's packet without a mark.
        for port in (config.control.port, config.data.port):
            yield skip(input_interface="lo", udp_source_port=port)
        for prefix in _of_family(config.agent.prefixes, family):
            yield skip(destination=prefix)
        yield rule(priority=first + 2, table=table)
        yield rule(priority=first + 3, action=Action.NOP)


def exit_rules(
    config: AgentConfig, host_rules: Collection[Rule], connected: Collection[IPNetwork]
) -> Iterator[Rule]:
    """Yield the further rules of a host that uses an exit node, and has ``connected`` networks."""
    for family in (4, 6):
        first = first_priority(rule for rule in host_rules if rule.family == family)
        rule = partial(Rule, family=family)
        for network in _of_family(connected, family):
            wider = network.prefixlen - 1
            for part in subtract([network], config.agent.overlay):
                yield rule(
                    priority=first, destination=part, table=MAIN_TABLE, suppress_prefixlen=wider
                )
        skip = partial(rule, priority=first + 1, action=Action.GOTO, goto=first + 3)
        for prefix in _of_family(LINK_SCOPE, family):
            yield skip(destination=prefix)
        if family == 4:  # DHCPv6 stays on the link.
            yield skip(input_interface="lo", udp_source_port=DHCP_CLIENT_PORT)


def _of_family(prefixes: Iterable[IPNetwork], family: int) -> list[IPNetwork]:
    return [prefix for prefix in prefixes if prefix.version == family]


def hidden_peers(
    peers: Iterable[PeerState], local_networks: Collection[IPNetwork]
) -> Iterator[tuple[IPNetwork, IPNetwork]]:
    """Yield each prefix of a peer that lies in a local network, with that network.

    A peer that routes the whole network is taken to be its router, and so to be on it.
    """
    for peer in peers:
        for network in local_networks:
            if not is_covered(network, peer.allowed_ips):
                inside = (prefix for prefix in peer.allowed_ips if is_inside(prefix, network))
                yield from ((prefix, network) for prefix in inside)


async def find_diversion(
    config: AgentConfig, network: Network, local_networks: Collection[IPNetwork]
) -> tuple[IPNetwork, str] | None:
    """Return a prefix of the overlay that another program routes elsewhere, and that interface."""
    exceptions = (*local_networks, *config.agent.prefixes)
    for prefix in config.agent.overlay:
        sample = prefix.network_address
        if not is_within(sample, exceptions):
            interface = await network.interface_to(sample)
            if interface not in {None, "lo", config.data.interface}:
                return prefix, str(interface)
    return None
