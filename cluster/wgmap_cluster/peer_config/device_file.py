"""A device's file for wg-quick(8) and the WireGuard apps, rendered from parsed values.

wg-quick runs the line PostUp as root, so a client never prints a server's text. It parses the
server's values and renders the file itself. ``admin/web/devices.js`` does the same in a browser.
"""

from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple

from typing_extensions import TypedDict

from wgmap.addresses import HostPort
from wgmap.config import AddressField, DomainField, HostPortField, KeyField, NetworkField, Section
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.prefixes import Prefixes, covers, is_covered, is_host, nth_host, text

DEFAULT_DOMAIN = "wgmap"
EVERYTHING = "0.0.0.0/0", "::/0"
KEEPALIVE_S = 25  # keeps a NAT mapping open, so that hosts can reach the device
MTU = 1280  # IPv6's minimum, because there is no path MTU discovery for devices


class FileView(TypedDict):
    """The values of a device's wg-quick file as the API sends them, for the client to render."""

    addresses: list[str]
    resolver: str
    domain: str
    gateway_key: str
    endpoint: str
    allowed_ips: list[str]
    routes: list[str]  # the networks behind the device; with any, its file has no line DNS


class Gateway(NamedTuple):
    """The gateway to which a device connects: its public key, device pools and endpoint."""

    key: bytes
    pools: Prefixes
    endpoint: HostPort


class DeviceFile(Section, extra="ignore"):
    """The parsed values of a wg-quick file. None can contain a space, a newline or an IPv6 zone."""

    addresses: tuple[NetworkField, ...]
    resolver: AddressField
    domain: DomainField
    gateway_key: KeyField
    endpoint: HostPortField
    allowed_ips: tuple[NetworkField, ...]
    routes: tuple[NetworkField, ...] = ()

    def render(self) -> str:
        """Return the file without the private key, which belongs after the first line."""
        # With this line a router would send all queries of its LAN through one device's rate
        # limit. OpenWrt's import also rejects the domain in it.
        dns = [] if self.routes else [f"DNS = {self.resolver}, {self.domain}"]
        lines = (
            "[Interface]",
            f"Address = {_list(self.addresses)}",
            *dns,
            f"MTU = {MTU}",
            "",
            "[Peer]",
            f"PublicKey = {self.gateway_key}",
            f"Endpoint = {self.endpoint}",
            f"AllowedIPs = {_list(self.allowed_ips)}",
            f"PersistentKeepalive = {KEEPALIVE_S}",
        )
        return "\n".join(lines) + "\n"


def values(
    prefixes: Prefixes, gateway: Gateway, overlay: Prefixes, domain: str, *, uses_exit: bool
) -> FileView:
    """Return the wg-quick settings of a device with these prefixes, for a server or a signer."""
    addresses = list(filter(is_host, prefixes))
    # A device with a fixed address can lack an IP version, and could not reach a resolver there.
    pool = next(pool for pool in gateway.pools if any(covers(pool, each) for each in addresses))
    ranges = [*overlay, *(pool for pool in gateway.pools if not is_covered(pool, overlay))]
    # A route into the tunnel for a range in the device's own LAN would compete with the LAN's.
    remote = [each for each in ranges if not is_covered(each, prefixes)]
    return {
        "addresses": _by_family(addresses),
        "resolver": str(ip_address(nth_host(pool, 1)[1:])),
        "domain": domain or DEFAULT_DOMAIN,
        "gateway_key": str(PublicKey(gateway.key)),
        "endpoint": str(gateway.endpoint),
        "allowed_ips": list(EVERYTHING) if uses_exit else _by_family(remote),
        "routes": _by_family(prefix for prefix in prefixes if not is_host(prefix)),
    }


def _by_family(prefixes: Iterable[bytes]) -> list[str]:
    return [text(prefix) for prefix in sorted(prefixes, key=len)]


def _list(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))
