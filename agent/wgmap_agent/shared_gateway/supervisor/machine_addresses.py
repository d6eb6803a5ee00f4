"""Finds the addresses around a machine: its own, and those of the map servers and DNS servers."""

import socket
from contextlib import suppress
from http.client import HTTPS_PORT
from ipaddress import IPv4Address
from pathlib import Path
from urllib.parse import urlsplit

from wgmap.addresses import Endpoint, HostPort
from wgmap.config import parse
from wgmap.errors import ConfigError, UnavailableError
from wgmap.net.resolver import name_servers
from wgmap.net.udp import source_towards
from wgmap.protocol.shared_gateways import FIRST_PORT, TenantList
from wgmap_agent.config import IdentityFile
from wgmap_agent.host import forwarding
from wgmap_agent.shared_gateway.firewall.machine_rules import Machine, Shares
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig


def find_machine(config: SharedGatewayConfig, listed: TenantList) -> Machine:
    """Return the addresses that the machine's nftables rules need. It blocks.

    Raises UnavailableError and ConfigError.
    """
    floating = IPv4Address(listed.address)
    servers = tuple(sorted({each for host in _servers(listed) for each in _resolve(host)}))
    # Without tenants there are no servers, and no rule has the machine's own address.
    destinations = servers if listed.tenants else (Endpoint(floating, FIRST_PORT),)
    return Machine(
        floating_address=floating,
        own_address=config.address or _own_address(destinations),
        servers=servers,
        client_networks=config.client_networks,
        shares=Shares(config.megabits_per_s, config.packets_per_s, config.connections),
        resolvers=config.resolvers or system_resolvers(),
        apis=tuple(sorted({each for url in config.servers for each in _resolve(_host_of(url))})),
        guards_forwarding=_guards_forwarding(config.directory),
    )


def _guards_forwarding(directory: Path) -> bool:
    """Return whether IPv4 forwarding is off, or was before the supervisor switched it on."""
    if not forwarding.is_enabled(4):
        forwarding.set_guarded_versions(directory, {4})
    return bool(forwarding.guarded_versions(directory))


def system_resolvers() -> tuple[IPv4Address, ...]:
    """Return this machine's DNS servers, as far as a tenant can reach them."""
    addresses = (each for each in name_servers() if isinstance(each, IPv4Address))
    return tuple(address for address in addresses if not address.is_loopback)


def _servers(listed: TenantList) -> list[HostPort]:
    """Return the map servers' endpoints, from the first valid identity file in the tenant list.

    All tenants' identity files name the same servers.
    """
    for member in (member for tenant in listed.tenants for member in tenant.members):
        with suppress(ConfigError):
            identity = parse(member.identity, IdentityFile, "identity")
            return [endpoint for server in identity.server for endpoint in server.info().endpoints]
    return []


def _host_of(url: str) -> HostPort:
    parts = urlsplit(url)
    return HostPort(parts.hostname or "", parts.port or HTTPS_PORT)


def _resolve(server: HostPort) -> list[Endpoint]:
    try:
        found = socket.getaddrinfo(server.host, server.port, socket.AF_INET, socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return []
    return [Endpoint(IPv4Address(address[0]), int(address[1])) for *_, address in found]


def _own_address(destinations: tuple[Endpoint, ...]) -> IPv4Address:
    for source in map(source_towards, destinations):
        if isinstance(source, IPv4Address):
            return source
    raise UnavailableError("no IPv4 route leads to a map server; the tenants' tunnels need one")
