"""A device's file for wg-quick(8) and the WireGuard apps, rendered from parsed values.

wg-quick runs the line PostUp as root, so a client never prints a server's text. It parses the
server's values and renders the file itself. ``admin/web/devices.js`` does the same in a browser.
"""

from collections.abc import Iterable

from wgmap.config import AddressField, DomainField, HostPortField, KeyField, NetworkField, Section

KEEPALIVE_S = 25  # holds the mapping of a NAT open, so that hosts can reach the device
MTU = 1280  # the smallest of IPv6, because nobody measures the path to a device


class DeviceFile(Section, extra="ignore"):
    """The values of a file. None can contain a space, a line break or the zone of an address."""

    addresses: tuple[NetworkField, ...]
    resolver: AddressField
    domain: DomainField
    gateway_key: KeyField
    endpoint: HostPortField
    allowed_ips: tuple[NetworkField, ...]

    def render(self) -> str:
        """Return the file without the private key, which belongs after the first line."""
        lines = (
            "[Interface]",
            f"Address = {_list(self.addresses)}",
            f"DNS = {self.resolver}, {self.domain}",
            f"MTU = {MTU}",
            "",
            "[Peer]",
            f"PublicKey = {self.gateway_key}",
            f"Endpoint = {self.endpoint}",
            f"AllowedIPs = {_list(self.allowed_ips)}",
            f"PersistentKeepalive = {KEEPALIVE_S}",
        )
        return "\n".join(lines) + "\n"


def _list(values: Iterable[object]) -> str:
    return ", ".join(map(str, values))
