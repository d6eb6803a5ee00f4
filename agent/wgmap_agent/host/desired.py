"""Derive the core's inputs from the configuration and the host's underlay.

These are the agent's identity, its settings, and the base state: the links, addresses, routes and
rules that the host needs whatever tunnels are up.
"""

import ipaddress
import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from wgmap.addresses import (
    Endpoint,
    IPAddress,
    IPNetwork,
    control_address,
    host_prefix,
    relay_address,
    relay_prefix,
)
from wgmap.lisp.messages import MAX_TTL_MINUTES
from wgmap.net.routes import MAIN_TABLE, Rule
from wgmap.net.rtnetlink import IFF_RUNNING, IFF_UP, SCOPE_UNIVERSE, UNUSABLE_ADDRESS
from wgmap.wg.keys import PublicKey
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import (
    DeviceEntry,
    Identity,
    Interface,
    Kind,
    RouteEntry,
    Saved,
    ServerInfo,
    State,
)
from wgmap_agent.host import firewall
from wgmap_agent.host.kernel import DUMMY, FAMILIES, Address, Kernel, Link

RULE_PRIORITY = 4342  # of our policy rules; they come before the main table's rule
MIN_MTU = 1280  # of IPv6 (RFC 8200, section 5)
LINK_LOCAL = ipaddress.ip_network("fe80::/10"), ipaddress.ip_network("169.254.0.0/16")
MAX_ADDRESSES = 8  # underlay addresses that are registered
OVERHEAD = {4: 60, 6: 80}  # bytes that a tunnel adds: outer IP header, UDP 8, WireGuard 32
_OPERATIONAL = IFF_UP | IFF_RUNNING


def names(config: AgentConfig) -> dict[Interface, str]:
    """Return the configured name of each interface."""
    return {
        Interface.TUN: config.tun.interface,
        Interface.DATA: config.data.interface,
        Interface.CONTROL: config.control.interface,
    }


def identity(config: AgentConfig, control_key: PublicKey, data_key: PublicKey) -> Identity:
    """Return the agent's identity for the core."""
    section = config.agent
    locators = config.underlay.locator
    return Identity(
        instance=section.instance,
        prefixes=section.prefixes,
        overlay=section.overlay,
        control_address=control_address(config.control.prefix, control_key),
        data_key=data_key,
        data_port=config.data.port,
        servers=tuple(ServerInfo(**dict(server)) for server in config.server),
        ttl_minutes=min(section.ttl_minutes, MAX_TTL_MINUTES),
        control_prefix=config.control.prefix,
        ranks=tuple((locator.prefix, locator.priority, locator.weight) for locator in locators),
        fwmark=config.underlay.fwmark,
        control_port=section.control_port,
    )


def settings(config: AgentConfig) -> Settings:
    """Return the core's settings, with the configured values in place of its defaults."""
    return Settings(
        early_packets=config.agent.early_packets,
        give_up_s=config.agent.lookup_timeout_s,
        handshake_timeout_s=config.agent.handshake_timeout_s,
        idle_timeout_s=config.agent.idle_timeout_s,
        keepalive_s=config.control.keepalive_s,
        failback_s=config.underlay.failback_interval_s,
        unconfirmed_s=config.cache.max_age_hours * 3600,
        known_peers=config.cache.max_peers if config.cache.enabled else 0,
    )


class Underlay(NamedTuple):
    """The host's attachment to the underlay."""

    addresses: tuple[IPAddress, ...]  # to register, the best first
    networks: set[IPNetwork]  # directly connected
    mtu: int  # the largest tunnel MTU that fits the links of all addresses; 0: unknown


def choose_underlay(
    links: dict[int, Link],
    addresses: Iterable[Address],
    excluded: Sequence[IPNetwork],
    sources: set[IPAddress | None],
) -> Underlay:
    """Choose the underlay addresses to register. The same input always gives the same order.

    An address is usable if it is global, not tentative, failed or deprecated, and on one of
    ``links`` that is up. It must be outside ``excluded``, or tunnels would be carried by tunnels.
    Addresses in ``sources``, which routing uses to reach the servers, come first.
    """
    global_addresses = [
        address
        for address in addresses
        if address.index in links and address.scope == SCOPE_UNIVERSE
    ]
    usable = [
        address
        for address in global_addresses
        if links[address.index].flags & _OPERATIONAL == _OPERATIONAL
        and not address.flags & UNUSABLE_ADDRESS
        and not address.interface.is_loopback
        and not any(address.interface.ip in prefix for prefix in excluded)
    ]

    def rank(address: Address) -> tuple[bool, int, str, int]:
        ip = address.interface.ip
        return ip not in sources, ip.version, links[address.index].name, int(ip)

    chosen = sorted(usable, key=rank)[:MAX_ADDRESSES]
    mtus = [links[address.index].mtu - OVERHEAD[address.interface.version] for address in chosen]
    networks = (address.interface.network for address in global_addresses)
    return Underlay(
        addresses=tuple(dict.fromkeys(address.interface.ip for address in chosen)),
        networks={network for network in networks if network.num_addresses > 1},
        mtu=min(mtus, default=0),
    )


def source_towards(endpoint: Endpoint, mark: int) -> IPAddress | None:
    """Return the source address of marked packets to an endpoint, or None without a route."""
    family = FAMILIES[endpoint.address.version]
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        probe.connect((str(endpoint.address), endpoint.port))  # This sends nothing.
        return ipaddress.ip_address(probe.getsockname()[0].partition("%")[0])
    return None


def base_state(
    config: AgentConfig,
    agent: Identity,
    control_key: PublicKey,
    kernel: Kernel,
    saved: Saved,
) -> tuple[tuple[IPAddress, ...], State]:
    """Read the underlay; return its addresses and the base state. Raises NetworkError."""
    # With a firewall mark the overlay may cover the underlay, so only our prefixes are excluded.
    overlay = agent.prefixes if agent.fwmark else agent.overlay
    excluded = *overlay, agent.control_prefix, *LINK_LOCAL
    servers = saved.servers or agent.servers
    own_names = set(kernel.names.values())
    links = {link.index: link for link in kernel.links() if link.name not in own_names}
    sources = {source_towards(server.endpoint, config.underlay.fwmark) for server in servers}
    underlay = choose_underlay(links, kernel.addresses(), excluded, sources)

    mtu = max(MIN_MTU, min(config.tun.mtu, underlay.mtu or config.tun.mtu))
    state: State = {(Kind.LINK, interface): mtu for interface in Interface}

    control = Interface.CONTROL
    state[Kind.DEVICE, control] = DeviceEntry(control_key, config.control.port, agent.fwmark)
    state[Kind.ADDRESS, (control, host_prefix(agent.control_address))] = True
    state[Kind.ROUTE, agent.control_prefix] = RouteEntry(control, agent.control_address)
    # Each server relays to an address of ours in its own relay prefix.
    relay_prefixes = []
    for key in dict.fromkeys(server.control_key for server in servers):
        relay = relay_prefix(key, agent.instance)
        address = relay_address(key, agent.control_address, agent.instance)
        state[Kind.ADDRESS, (control, host_prefix(address))] = True
        state[Kind.ROUTE, relay] = RouteEntry(control, address)
        relay_prefixes.append(relay)

    # The /32 and /128 prefixes of this host become addresses of its interfaces.
    hosts = [prefix for prefix in agent.prefixes if prefix.num_addresses == 1]
    if not any(host.version == 4 for host in hosts):
        # Without an IPv4 address the reverse path filter is strict, so add a placeholder.
        hosts.append(DUMMY)
    # The first host address of each IP version is the source of local traffic.
    preferred_sources = {
        host.version: host.network_address for host in reversed(hosts) if host != DUMMY
    }
    # Both interfaces get the addresses: containers are masqueraded with an address of the outgoing
    # interface, and tunnels must keep working without the agent.
    for interface in (Interface.TUN, Interface.DATA):
        state |= {(Kind.ADDRESS, (interface, host)): True for host in hosts}
    for prefix in agent.overlay:
        state[Kind.ROUTE, prefix] = RouteEntry(Interface.TUN, preferred_sources.get(prefix.version))

    rules = _policy_rules(config, underlay.networks, relay_prefixes)
    state |= {(Kind.RULE, rule): True for rule in rules}
    bridge_pattern = config.tun.masquerade
    bridges = [link.name for link in links.values() if re.fullmatch(bridge_pattern, link.name)]
    outputs = config.tun.interface, config.data.interface
    state[Kind.FIREWALL, kernel.firewall.name] = (
        firewall.tunnel_chain(kernel.names, config.data.port, config.control.port)
        + firewall.message_chains(kernel.names, config.data.port, config.tun.mtu)
        + firewall.container_chain(bridges, outputs, preferred_sources.values(), agent.prefixes)
    )
    return underlay.addresses, state


def _policy_rules(
    config: AgentConfig, networks: Iterable[IPNetwork], relays: Iterable[IPNetwork]
) -> Iterator[Rule]:
    """Yield the rules that send the tunnels' packets to the main table, and the rest to ours.

    The tunnels' packets are matched by their mark, and by their ports too: a strict reverse path
    filter looks up the return path of incoming packets without a mark. It does so for ARP as well,
    which is why the directly connected networks have rules.
    """
    mark = config.underlay.fwmark
    if not mark:
        return
    for relay in relays:  # Relayed tunnels are carried by the control interface.
        yield Rule(family=6, priority=RULE_PRIORITY - 1, table=config.table, destination=relay)
    to_main = partial(Rule, priority=RULE_PRIORITY, table=MAIN_TABLE)
    for prefix in dict.fromkeys((*config.agent.prefixes, *networks)):
        yield to_main(family=prefix.version, destination=prefix)
    for family in FAMILIES:
        yield to_main(family=family, fwmark=mark)
        for port in (config.control.port, config.data.port):
            yield to_main(family=family, udp_source_port=port)
        yield Rule(family=family, priority=RULE_PRIORITY + 1, table=config.table)
