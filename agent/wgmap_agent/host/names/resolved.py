"""The settings of our interface in systemd-resolved (org.freedesktop.resolve1(5)).

Only the names of peers and the reverse zones of the overlay are sent to the agent. systemd-resolved
announces no changes of an interface's settings, so they are read again for each comparison.
/etc/resolv.conf is never changed.
"""

import math
import socket
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net.errors import named_errors
from wgmap_agent.config import AgentConfig
from wgmap_agent.host.names.dns import LISTEN
from wgmap_agent.host.names.dns_listener import host_addresses
from wgmap_agent.host.names.system_bus import NotRunningError, RefusedError, SystemBus

MAX_DOMAINS = 256  # systemd-resolved's limit for one interface
SERVERS = [(int(socket.AF_INET), LISTEN.packed)]
_SERVICE = "org.freedesktop.resolve1"
_MANAGER_PATH = "/org/freedesktop/resolve1"
_PROPERTIES = "org.freedesktop.DBus.Properties"
_ONLY_LLMNR = 1 << 1  # SD_RESOLVED_LLMNR_IPV4 as the only protocol of a query
_BITS_PER_LABEL = {4: 8, 6: 4}  # of a reverse name, by IP version


class Setting(NamedTuple):
    """A property of a link, which the manager's method ``SetLink`` + ``name`` changes."""

    name: str
    signature: str  # its D-Bus type
    value: object


class Resolved:
    """Compares systemd-resolved with the configuration, and repairs it."""

    def __init__(self, config: AgentConfig, control_address: IPAddress) -> None:
        self._config = config
        self._control_address = control_address
        # systemd-resolved ignores an interface without an address, and a router may have none.
        has_address = bool(host_addresses(config))
        self.interface = config.data.interface if has_address else config.control.interface
        self._bus = SystemBus(_SERVICE)

    async def close(self) -> None:
        """Disconnect from D-Bus. The settings stay in systemd-resolved, like the interface."""
        await self._bus.close()

    async def reconcile(self) -> list[str]:
        """Repair the settings, and return the names of those that differed. Raises WgmapError.

        Nothing differs on a host without systemd-resolved.
        """
        index = _interface_index(self.interface)
        try:
            return await self._reconcile_link(index)
        except NotRunningError:
            return []
        except RefusedError:
            if await self._shares_network_namespace():
                raise
            return []

    async def _reconcile_link(self, index: int) -> list[str]:
        [path] = await self._call("GetLink", "i", index)
        [variants] = await self._bus.call(path, f"{_PROPERTIES}.GetAll", "s", f"{_SERVICE}.Link")
        actual = {name: value for name, (_, value) in variants.items()}
        if not self._config.names.enabled:
            if actual["DNS"] != SERVERS or not await self._shares_network_namespace():
                return []
            await self._call("RevertLink", "i", index)
            return ["DNS"]

        wanted = link_settings(self._config, has_search_domain=await self._has_search_domain(index))
        differing = [name for name, _, value in wanted if actual.get(name) != value]
        if not differing or not await self._shares_network_namespace():
            return []
        if "Domains" in differing:
            # systemd 255 keeps a search domain in resolv.conf if only its "~" changes.
            await self._call("SetLinkDomains", "ia(sb)", index, [])
        # All are set, because a value that is only inherited would follow the global setting.
        for name, signature, value in wanted:
            await self._call(f"SetLink{name}", f"i{signature}", index, value)
        return differing

    async def _has_search_domain(self, own_index: int) -> bool:
        """Return whether the host or another interface has a search domain."""
        [(_, domains)] = await self._bus.call(
            _MANAGER_PATH, f"{_PROPERTIES}.Get", "ss", f"{_SERVICE}.Manager", "Domains"
        )
        return any(index != own_index and not is_route_only for index, _, is_route_only in domains)

    async def _shares_network_namespace(self) -> bool:
        """Return whether systemd-resolved sees our interfaces. Raises UnavailableError.

        An agent in a lab or a container may reach the bus of the machine around it, where the index
        of our interface means another interface. systemd-resolved answers for its own addresses by
        itself, so it is asked for the control address, by a protocol that sends nothing there.
        """
        index = _interface_index(self._config.control.interface)
        address = int(socket.AF_INET6), self._control_address.packed
        with suppress(RefusedError, NotRunningError):
            await self._call("ResolveAddress", "iiayt", index, *address, _ONLY_LLMNR)
            return True
        return False

    async def _call(self, member: str, signature: str, *arguments: object) -> Any:
        method = f"{_SERVICE}.Manager.{member}"
        return await self._bus.call(_MANAGER_PATH, method, signature, *arguments)


def link_settings(config: AgentConfig, *, has_search_domain: bool) -> list[Setting]:
    """Return the systemd-resolved settings for our interface, in the order to apply them.

    The DNS server comes last, so that it gets no query before the other settings are in place.
    """
    # With two search domains, a short name that exists in both would get whichever answer comes
    # first. So if the host already has a search domain, ours is only a routing domain.
    is_route_only = {config.names.domain: has_search_domain}
    for prefix in config.agent.overlay:
        is_route_only |= dict.fromkeys(reverse_zones(prefix), True)
    return [
        # Otherwise the agent would get every other name too, and the first answer would win.
        Setting("DefaultRoute", "b", value=False),
        # The answers are not signed, and arrive through the control tunnel instead of TLS.
        Setting("DNSSEC", "s", "no"),
        Setting("DNSOverTLS", "s", "no"),
        # The overlay carries no multicast.
        Setting("LLMNR", "s", "no"),
        Setting("MulticastDNS", "s", "no"),
        Setting("Domains", "a(sb)", list(islice(is_route_only.items(), MAX_DOMAINS))),
        Setting("DNS", "a(iay)", SERVERS),
    ]


def reverse_zones(prefix: IPNetwork) -> Iterable[str]:
    """Yield the reverse DNS zones that cover a prefix (RFC 1035, section 3.5; RFC 3596)."""
    label_bits = _BITS_PER_LABEL[prefix.version]
    labels = math.ceil(prefix.prefixlen / label_bits)
    for subnet in prefix.subnets(new_prefix=labels * label_bits):
        # The last two labels are "in-addr.arpa" or "ip6.arpa".
        yield ".".join(subnet.network_address.reverse_pointer.split(".")[-labels - 2 :])


def _interface_index(name: str) -> int:
    with named_errors(f"interface {name}"):
        return socket.if_nametoindex(name)
