"""The policy rules that lead to the overlay's routing table, and the exceptions from them.

The rules take four consecutive priorities (docs/adr/0017-own-routing-table.md):

    first      relay addresses: our table; a router's networks: the main table, but no default
    first + 1  the tunnels' own packets, and those to other local prefixes: go to first + 3
    first + 2  everything else: our table, which has routes only for the overlay
    first + 3  nothing; the host's own rules follow

With an exit node our table has default routes too. Then all directly connected networks use the
main table, and the link's own addresses and DHCP skip ours.
"""

from collections.abc import Collection, Iterable, Iterator
from functools import partial

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.internet import subtract
from wgmap.net.iproute import Network
from wgmap.net.routes import LOCAL_TABLE, MAIN_TABLE, PROTOCOL, Rule, RuleAction
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_within
from wgmap_agent.host import marks
from wgmap_agent.host.firewall.border import DHCP_CLIENT_PORT, Border
from wgmap_agent.host.firewall.chains import LINK_SCOPE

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
    """Return the interfaces of a map server on this same host, found by its blackhole ip rules."""
    return {
        rule.input_interface
        for rule in host_rules
        if rule.protocol == PROTOCOL
        and rule.action == RuleAction.BLACKHOLE
        and rule.input_interface
    }


def policy_rules(
    config: AgentConfig,
    host_rules: Collection[Rule],
    border: Border,
    addresses: Collection[IPAddress],
    relays: Collection[IPNetwork],
) -> Iterator[Rule]:
    """Yield the agent's policy routing rules. ``addresses`` are those of the host's uplinks.

    A default route does not lead to a router's network, or its packets would leave in the clear
    while that link is down. The exception is a network in which the uplink itself lies.
    """
    table = config.underlay.table
    behind = [lan for lan in border.networks if not any(each in lan for each in addresses)]
    skipped = (*subtract(config.agent.prefixes, behind), *border.local)
    for family in (4, 6):
        first = first_priority(rule for rule in host_rules if rule.family == family)
        rule = partial(Rule, family=family)
        for relay in _of_family(relays, family):  # The control interface carries relayed tunnels.
            yield rule(priority=first, destination=relay, table=table)
        for network in _of_family((*behind, *border.offered), family):
            yield rule(priority=first, destination=network, table=MAIN_TABLE, suppress_prefixlen=0)
        skip = partial(rule, priority=first + 1, action=RuleAction.GOTO, goto=first + 3)
        yield skip(fwmark=config.underlay.fwmark, fwmask=marks.mask(config.underlay.fwmark))
        # A strict reverse path filter looks up the route to a tunnel packet's source without a
        # mark.
        for port in (config.control.port, config.data.port):
            yield skip(input_interface="lo", udp_source_port=port)
        for prefix in _of_family(skipped, family):
            yield skip(destination=prefix)
        # The same filter would keep the host from answering ARP on a link that the overlay hides.
        for network in _of_family(border.hidden, family):
            for address in addresses:
                if address in network and not is_within(address, border.addresses):
                    yield skip(source=host_prefix(address), destination=network)
        yield rule(priority=first + 2, table=table)
        yield rule(priority=first + 3, action=RuleAction.NOP)


def exit_rules(
    config: AgentConfig, host_rules: Collection[Rule], connected: Collection[IPNetwork]
) -> Iterator[Rule]:
    """Yield the extra policy rules of a host that uses an exit and has ``connected`` networks."""
    for family in (4, 6):
        first = first_priority(rule for rule in host_rules if rule.family == family)
        rule = partial(Rule, family=family)
        for network in _of_family(connected, family):
            wider = network.prefixlen - 1
            for part in subtract([network], config.agent.overlay):
                yield rule(
                    priority=first, destination=part, table=MAIN_TABLE, suppress_prefixlen=wider
                )
        skip = partial(rule, priority=first + 1, action=RuleAction.GOTO, goto=first + 3)
        for prefix in _of_family(LINK_SCOPE, family):
            yield skip(destination=prefix)
        if family == 4:  # DHCPv6 stays on the link.
            yield skip(input_interface="lo", udp_source_port=DHCP_CLIENT_PORT)


def _of_family(prefixes: Iterable[IPNetwork], family: int) -> list[IPNetwork]:
    return [prefix for prefix in prefixes if prefix.version == family]


async def find_diversion(
    config: AgentConfig, network: Network, own_prefixes: Collection[IPNetwork]
) -> tuple[IPNetwork, str] | None:
    """Return a prefix of the overlay that another program routes elsewhere, and that interface."""
    exceptions = (*own_prefixes, *config.agent.routes, *config.underlay.local_networks)
    for prefix in config.agent.overlay:
        sample = prefix.network_address
        if not is_within(sample, exceptions):
            interface = await network.interface_to(sample)
            if interface not in {None, "lo", config.data.interface}:
                return prefix, str(interface)
    return None
