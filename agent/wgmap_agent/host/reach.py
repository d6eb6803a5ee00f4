"""Finds a host's reachable networks from its routes and link states, without sending probes."""

from collections.abc import Collection, Iterable
from ipaddress import ip_address
from typing import NamedTuple

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.internet import DEFAULT_ROUTES
from wgmap.net import link_routes
from wgmap.net.link_routes import LinkRoute
from wgmap.net.routes import Address
from wgmap_agent.config import PRIVATE_RANGES
from wgmap_agent.core.prefixes import is_within, overlaps

_PUBLIC_ADDRESSES = ip_address("1.0.0.0"), ip_address("2000::")  # Nothing is sent to them.
_LOOPBACK = 1  # the index of that link


class Reach(NamedTuple):
    """The destinations to which a host has a route over a link with a carrier."""

    has_uplink: bool = False  # to a map server
    internet: frozenset[int] = frozenset()  # IP versions
    networks: frozenset[IPNetwork] = frozenset()  # among its own and those of its group
    downlinks: frozenset[int] = frozenset()  # the indexes of the links behind it


def read(
    routes: Collection[LinkRoute],
    addresses: Collection[Address],
    servers: Iterable[IPAddress],
    networks: Iterable[IPNetwork],
    fwmark: int,
) -> Reach:
    """Look up the routes that the host has besides the overlay's. Raises NetworkError."""
    to_servers = _routes_to(servers, fwmark)
    to_internet = routes_to_internet(fwmark)
    uplinks = {route.link for route in (*to_servers, *to_internet)}
    # The route to an address of the host stays while its link is down.
    ignored = {*DEFAULT_ROUTES, *(host_prefix(each.interface.ip) for each in addresses)}

    def is_reached(network: IPNetwork) -> bool:
        # A route to a part is enough. A default route counts only if its link lies in the network.
        known = (*routes, *_routes_to([network[1]], fwmark))
        prefixes = {route.prefix for route in known if route.has_carrier} - ignored
        links = {each.index for each in addresses if each.interface.ip in network}
        return overlaps(network, prefixes) or not links.isdisjoint((*uplinks, _LOOPBACK))

    return Reach(
        has_uplink=bool(to_servers),
        internet=frozenset(route.prefix.version for route in to_internet),
        networks=frozenset(filter(is_reached, networks)),
        downlinks=_downlinks(routes, addresses, uplinks),
    )


def routes_to_internet(fwmark: int = 0) -> list[LinkRoute]:
    """Return the working route of each IP version that has one. Raises NetworkError."""
    return _routes_to(_PUBLIC_ADDRESSES, fwmark)


def _routes_to(targets: Iterable[IPAddress], fwmark: int) -> list[LinkRoute]:
    found = (link_routes.look_up(target, fwmark) for target in targets)
    return [route for route in found if route and route.has_carrier]


def _downlinks(
    routes: Iterable[LinkRoute], addresses: Iterable[Address], uplinks: set[int]
) -> frozenset[int]:
    """Return the LAN interfaces: those with a static, private address and no route via a gateway.

    DHCP and advertisements can withhold a gateway, but their addresses usually expire.
    """
    leading_on = uplinks | {route.link for route in routes if not route.is_connected}
    if not uplinks or 0 in leading_on:  # Any link may be an uplink.
        return frozenset()
    static = (each for each in addresses if each.is_static)
    private = {each.index for each in static if is_within(each.interface.ip, PRIVATE_RANGES)}
    return frozenset(private - leading_on)
