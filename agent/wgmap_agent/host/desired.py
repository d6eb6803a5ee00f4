"""Who the agent is, and what its host always has: from the configuration and the underlay.

Of the host's own addresses one counts when it is global, settled and on an interface that is up,
and neither ours nor of the overlay or the control prefix: otherwise tunnels would be carried by
tunnels.
"""

import ipaddress
import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from wgmap import addresses
from wgmap.addresses import (
    Endpoint,
    IPAddress,
    IPNetwork,
    host_prefix,
    relay_address,
    relay_prefix,
)
from wgmap.lisp.messages import MAX_TTL_MINUTES
from wgmap.net.routes import MAIN_TABLE, Rule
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
from wgmap_agent.host.kernel import DUMMY, FAMILIES, RUNNING, UP, Address, Kernel, Link

RULES = 4342  # priority of our policy rules: before the main table
MIN_MTU = 1280  # IPv6 (RFC 8200, section 5)
LINK_LOCAL = ipaddress.ip_network("fe80::/10"), ipaddress.ip_network("169.254.0.0/16")
MAX_ADDRESSES = 8  # addresses that are registered
OVERHEAD = {4: 60, 6: 80}  # bytes that a tunnel adds: outer IP header, UDP 8, WireGuard 32
_FAILED, _DEPRECATED, _TENTATIVE = 0x08, 0x20, 0x40  # flags of an address
_UNUSABLE = _FAILED | _DEPRECATED | _TENTATIVE


def names(config: AgentConfig) -> dict[Interface, str]:
    """Return what the interfaces are called: each has a section of its name."""
    return {one: getattr(config, one).interface for one in Interface}


def identity(config: AgentConfig, control_key: PublicKey, data_key: PublicKey) -> Identity:
    """Return who the agent is."""
    section = config.agent
    return Identity(
        instance=section.instance,
        prefixes=section.prefixes,
        overlay=section.overlay,
        control_address=addresses.control_address(config.control.prefix, control_key),
        data_key=data_key,
        data_port=config.data.port,
        servers=tuple(ServerInfo(**dict(one)) for one in config.server),
        ttl_minutes=min(section.ttl_minutes, MAX_TTL_MINUTES),
        control_prefix=config.control.prefix,
        ranks=tuple((one.prefix, one.priority, one.weight) for one in config.underlay.locator),
        fwmark=config.underlay.fwmark,
        control_port=section.control_port,
    )


def settings(config: AgentConfig) -> Settings:
    """Return the core's settings, with what is configured of them."""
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
    """What the host is connected to."""

    addresses: tuple[IPAddress, ...]  # the best first
    networks: set[IPNetwork]  # of its links
    mtu: int  # the largest of a tunnel that fits into every one of these links; 0: none is known


def choose(
    links: dict[int, Link],
    addresses: Iterable[Address],
    inside: Sequence[IPNetwork],
    sources: set[IPAddress | None],
) -> Underlay:
    """Pick the addresses; ``sources``: those that are used. Pure, and one order for one state."""
    there = [one for one in addresses if one.index in links and one.scope == 0]
    usable = [
        one
        for one in there
        if links[one.index].flags & (UP | RUNNING) == UP | RUNNING
        and not one.flags & _UNUSABLE
        and not one.interface.is_loopback
        and not any(one.interface.ip in prefix for prefix in inside)
    ]

    def order(one: Address) -> tuple[bool, int, str, int]:
        own = one.interface.ip
        return own not in sources, own.version, links[one.index].name, int(own)

    chosen = sorted(usable, key=order)[:MAX_ADDRESSES]
    room = (links[one.index].mtu - OVERHEAD[one.interface.version] for one in chosen)
    networks = {one.interface.network for one in there if one.interface.network.num_addresses > 1}
    own = dict.fromkeys(one.interface.ip for one in chosen)
    return Underlay(tuple(own), networks, min(room, default=0))


def source_towards(endpoint: Endpoint, mark: int) -> IPAddress | None:
    """Return the address from which packets with a mark go to an endpoint; None: none do."""
    family = FAMILIES[endpoint.address.version]
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        probe.connect((str(endpoint.address), endpoint.port))  # nothing is sent
        return ipaddress.ip_address(probe.getsockname()[0].partition("%")[0])
    return None


def look(
    config: AgentConfig,
    who: Identity,
    control_key: PublicKey,
    kernel: Kernel,
    saved: Saved,
) -> tuple[tuple[IPAddress, ...], State]:
    """Return the host's own underlay addresses, and what it always has; raises NetworkError."""
    # With a mark the overlay may cover the underlay.
    overlay = who.prefixes if who.fwmark else who.overlay
    inside = *overlay, who.control_prefix, *LINK_LOCAL
    servers = saved.servers or who.servers
    own = set(kernel.names.values())
    links = {one.index: one for one in kernel.links() if one.name not in own}
    sources = {source_towards(one.endpoint, config.underlay.fwmark) for one in servers}
    there = choose(links, kernel.addresses(), inside, sources)
    # The addresses of this host are on both interfaces: containers are masqueraded with the one of
    # the interface that a packet leaves by, and tunnels continue without the agent.
    hosts = [one for one in who.prefixes if one.num_addresses == 1]
    if not any(one.version == 4 for one in hosts):
        hosts.append(DUMMY)  # an interface without an address has a strict reverse path filter
    preferred = {one.version: one.network_address for one in reversed(hosts) if one != DUMMY}
    mtu = max(MIN_MTU, min(config.tun.mtu, there.mtu or config.tun.mtu))
    address, control = who.control_address, Interface.CONTROL
    state: State = {(Kind.LINK, one): mtu for one in Interface}
    state[Kind.DEVICE, control] = DeviceEntry(control_key, config.control.port, who.fwmark)
    state[Kind.ADDRESS, (control, host_prefix(address))] = True
    state[Kind.ROUTE, who.control_prefix] = RouteEntry(control, address)
    relays = {relay_prefix(one.control_key, who.instance): one.control_key for one in servers}
    for relay, key in relays.items():  # where peers reach us by this server
        at = relay_address(key, address, who.instance)
        state[Kind.ADDRESS, (control, host_prefix(at))] = True
        state[Kind.ROUTE, relay] = RouteEntry(control, at)
    for interface in (Interface.TUN, Interface.DATA):
        state |= {(Kind.ADDRESS, (interface, host)): True for host in hosts}
    for prefix in who.overlay:
        state[Kind.ROUTE, prefix] = RouteEntry(Interface.TUN, preferred.get(prefix.version))
    state |= {(Kind.RULE, rule): True for rule in _rules(config, there.networks, relays)}
    bridges = [one.name for one in links.values() if re.fullmatch(config.tun.masquerade, one.name)]
    outputs = config.tun.interface, config.data.interface
    state[Kind.FIREWALL, kernel.firewall.name] = (
        firewall.tunnel_chain(kernel.names, config.data.port, config.control.port)
        + firewall.message_chains(kernel.names, config.data.port, config.tun.mtu)
        + firewall.container_chain(bridges, outputs, preferred.values(), who.prefixes)
    )
    return there.addresses, state


def _rules(
    config: AgentConfig, networks: Iterable[IPNetwork], relays: Iterable[IPNetwork]
) -> Iterator[Rule]:
    """Yield the policy rules: what is left to the main table, and that of the overlay's routes.

    Packets of the tunnels are known by their mark, and by their ports as well: a strict reverse
    path filter looks for the return path of what comes in, without a mark. It does so for ARP too,
    hence the networks.
    """
    mark = config.underlay.fwmark
    if not mark:
        return
    for one in relays:  # tunnels are carried there by the control interface
        yield Rule(family=6, priority=RULES - 1, table=config.table, destination=one)
    to_main = partial(Rule, priority=RULES, table=MAIN_TABLE)
    for one in dict.fromkeys((*config.agent.prefixes, *networks)):
        yield to_main(family=one.version, destination=one)
    for family in FAMILIES:
        yield to_main(family=family, fwmark=mark)
        for port in (config.control.port, config.data.port):
            yield to_main(family=family, udp_source_port=port)
        yield Rule(family=family, priority=RULES + 1, table=config.table)
