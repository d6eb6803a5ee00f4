"""A device's file for wg-quick(8) and the WireGuard apps, rendered from parsed values.

wg-quick runs the line PostUp as root, so a client never prints a server's text. It parses the
server's values and renders the file itself. ``admin/web/devices.js`` does the same in a browser.

The operator's choices of endpoint, DNS servers and MTU are ``FileOptions``. The device's row keeps
them for its next file, and what the operator types takes precedence over what a server sends.

This module does without pydantic, whose import would double the time of ``wgmap device add``.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Network, ip_address, ip_network
from typing import Any, NamedTuple, Self, TypeAlias, TypeVar

from typing_extensions import TypedDict

from wgmap.addresses import (
    HostPort,
    IPAddress,
    IPNetwork,
    parse_address,
    parse_network,
    prefix_to_bytes,
)
from wgmap.errors import ConfigError
from wgmap.identifiers import PackedPrefix
from wgmap.protocol.devices import MAX_DEVICE_MTU
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.peer_spec import MAX_DNS_SERVERS, FileSpec
from wgmap_cluster.state.prefixes import Prefixes, covers, host, is_covered, is_host, nth_host, text

DEFAULT_DOMAIN = "wgmap"
EVERYTHING = [prefix_to_bytes(ip_network(each)) for each in ("0.0.0.0/0", "::/0")]
KEEPALIVE_S = 25  # keeps a NAT mapping open, so that hosts can reach the device
MTU = 1280  # the default: IPv6's minimum, because there is no path MTU discovery for devices
# The addresses of a device for an IP version that its file routes, and in which it has none.
PLACEHOLDER_IPV4 = IPv4Address("192.0.0.8")  # the dummy address of RFC 7600
PLACEHOLDERS_IPV6 = IPv6Network("2002:c000:8::/96")  # in that address's 6to4 prefix (RFC 3056)

_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_DOMAIN = re.compile(rf"(?=.{{1,180}}\Z){_LABEL}(\.{_LABEL})*")

T = TypeVar("T")
# The addresses for the line DNS. An empty tuple leaves the line out, and None is the default.
DnsChoice: TypeAlias = tuple[IPAddress, ...] | None


class FileView(TypedDict):
    """The values of a device's wg-quick file as the API sends them, for the client to render."""

    addresses: list[str]
    resolver: str  # the gateway's, also if the line DNS names others
    domain: str
    gateway_key: str
    endpoint: str
    allowed_ips: list[str]
    routes: list[str]  # the networks behind the device; with any, the default is no line DNS


class OptionsView(TypedDict):
    """The operator's choices for a device's file, as the API sends and takes them."""

    endpoint: str | None  # HOST[:PORT]; null: the group's address and port
    dns: list[str] | None  # null: the default; empty: the file has no line DNS
    mtu: int


class FileOptions(NamedTuple):
    """The operator's choices for a device's file."""

    endpoint: HostPort | None = None
    dns: DnsChoice = None
    mtu: int = MTU

    @classmethod
    def parse(cls, view: Mapping[str, Any]) -> Self:
        """Parse an ``OptionsView``, in which a key may be absent. Raises ConfigError."""
        dns = None if view.get("dns") is None else _each(view, "dns", parse_address)
        if dns and len(dns) > MAX_DNS_SERVERS:
            raise ConfigError(f"dns: must have at most {MAX_DNS_SERVERS} addresses")
        mtu = view.get("mtu", MTU)
        if not (isinstance(mtu, int) and MTU <= mtu <= MAX_DEVICE_MTU):
            raise ConfigError(f"mtu: must be between {MTU} and {MAX_DEVICE_MTU}")
        endpoint = _one(view, "endpoint", HostPort.parse) if view.get("endpoint") else None
        return cls(endpoint, dns, mtu)

    @classmethod
    def of(cls, spec: FileSpec | None) -> Self:
        """Return the options that a device's row keeps."""
        if spec is None:
            return cls()
        endpoint = HostPort.parse(spec.endpoint) if spec.endpoint else None
        dns = None if spec.dns is None else tuple(map(ip_address, spec.dns))
        return cls(endpoint, dns, spec.mtu or MTU)

    def merged(self, given: Mapping[str, Any]) -> Self:
        """Return these options, changed by ``endpoint``, ``dns``, ``no_dns`` and ``mtu`` as typed.

        An empty text for one of the first two restores its default. Raises ConfigError.
        """
        view: dict[str, Any] = dict(self.view())
        if given.get("dns") and given.get("no_dns"):
            raise ConfigError(
                "no_dns leaves out the line DNS, so it cannot be combined with a server"
            )
        if given.get("dns") or given.get("no_dns"):
            servers = [str(server) for server in given.get("dns") or ()]
            view["dns"] = None if servers == [""] else servers
        if given.get("endpoint") is not None:
            view["endpoint"] = str(given["endpoint"])
        if given.get("mtu") is not None:
            view["mtu"] = given["mtu"]
        return self.parse(view)

    def view(self) -> OptionsView:
        """Convert the options to JSON."""
        return {
            "endpoint": None if self.endpoint is None else str(self.endpoint),
            "dns": None if self.dns is None else list(map(str, self.dns)),
            "mtu": self.mtu,
        }

    def spec(self) -> FileSpec | None:
        """Convert the options to the field of a device's row."""
        dns = None if self.dns is None else tuple(server.packed for server in self.dns)
        spec = FileSpec(str(self.endpoint or ""), dns, 0 if self.mtu == MTU else self.mtu)
        return None if spec == FileSpec() else spec


class Gateway(NamedTuple):
    """The gateway to which a device connects: its public key, device pools and endpoint."""

    key: bytes
    pools: Prefixes
    endpoint: HostPort


class DeviceFile(NamedTuple):
    """The parsed values of a wg-quick file. None can contain a space, a newline or an IPv6 zone."""

    addresses: tuple[IPNetwork, ...]
    resolver: IPAddress
    domain: str
    gateway_key: PublicKey
    endpoint: HostPort
    allowed_ips: tuple[IPNetwork, ...]
    routes: tuple[IPNetwork, ...]

    @classmethod
    def parse(cls, view: Mapping[str, Any]) -> Self:
        """Parse a ``FileView``. Raises ConfigError, which names the key."""
        return cls(
            _each(view, "addresses", parse_network),
            _one(view, "resolver", parse_address),
            _one(view, "domain", _parse_domain),
            _one(view, "gateway_key", PublicKey.parse),
            _one(view, "endpoint", HostPort.parse),
            _each(view, "allowed_ips", parse_network),
            _each(view, "routes", parse_network) if "routes" in view else (),
        )

    def dns_servers(self, choice: DnsChoice) -> tuple[IPAddress, ...]:
        """Return the addresses in the line DNS, or none if the file has no such line."""
        if choice is not None:
            return choice
        # With this line a router would send all queries of its LAN through one device's rate
        # limit. OpenWrt's import also rejects the domain in it.
        return () if self.routes else (self.resolver,)

    def dns_warnings(self, choice: DnsChoice) -> list[str]:
        """Return a warning for each chosen private address that the tunnel does not lead to.

        The device would send its queries to whoever has that address in the network that it visits.
        """
        known = (*self.allowed_ips, *self.routes)
        return [
            f"the DNS server {server} is outside AllowedIPs, so queries to it bypass the tunnel;"
            " if it is at a site, add its network to the tenant's overlay"
            for server in choice or ()
            if not server.is_global and not any(server in network for network in known)
        ]

    def render(self, choice: DnsChoice = None, mtu: int = MTU) -> str:
        """Return the file without the private key, which belongs after the first line."""
        servers = self.dns_servers(choice)
        dns = [f"DNS = {_list(servers)}, {self.domain}"] if servers else []
        lines = (
            "[Interface]",
            f"Address = {_list(self.addresses)}",
            *dns,
            f"MTU = {mtu}",
            "",
            "[Peer]",
            f"PublicKey = {self.gateway_key}",
            f"Endpoint = {self.endpoint}",
            f"AllowedIPs = {_list(self.allowed_ips)}",
            f"PersistentKeepalive = {KEEPALIVE_S}",
        )
        return "\n".join(lines) + "\n"


def _one(view: Mapping[str, Any], key: str, parse: Callable[[str], T]) -> T:
    value = view.get(key)
    if not isinstance(value, str):
        raise ConfigError(f"{key}: expected a string, got {value!r:.80}")
    try:
        return parse(value)
    except ValueError as error:
        raise ConfigError(f"{key}: {error}") from error


def _each(view: Mapping[str, Any], key: str, parse: Callable[[str], T]) -> tuple[T, ...]:
    values = view.get(key)
    if not isinstance(values, list | tuple):
        raise ConfigError(f"{key}: expected a list, got {values!r:.80}")
    return tuple(_one({key: value}, key, parse) for value in values)


def _parse_domain(name: str) -> str:
    if not _DOMAIN.fullmatch(name):
        raise ValueError(f"{name!r:.80} is not a DNS name in lower case")
    return name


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
    routed = EVERYTHING if uses_exit else remote
    return {
        "addresses": _by_family([*addresses, *_placeholders(prefixes, routed)]),
        "resolver": str(ip_address(nth_host(pool, 1)[1:])),
        "domain": domain or DEFAULT_DOMAIN,
        "gateway_key": str(PublicKey(gateway.key)),
        "endpoint": str(gateway.endpoint),
        "allowed_ips": _by_family(routed),
        "routes": _by_family(prefix for prefix in prefixes if not is_host(prefix)),
    }


def _placeholders(prefixes: Prefixes, routed: Iterable[PackedPrefix]) -> list[PackedPrefix]:
    """Return an address for each IP version that a device routes, and in which it has no prefix.

    iOS may ignore the routes of a version without an address, so that its packets would bypass the
    tunnel. A router needs none if it has a LAN, whose address is the better source.

    The gateway accepts nothing from a placeholder, so programs must not prefer it. With a 6to4
    source they choose IPv4 (RFC 6724, destination rule 5); with a ULA, glibc would choose the IPv6
    address of a peer. It ends with the device's IPv4 address, so two tunnels of one machine differ.
    """
    first = next(filter(is_host, prefixes))
    ipv6 = PLACEHOLDERS_IPV6[int.from_bytes(first[-4:])]
    missing = set(map(len, routed)) - set(map(len, prefixes))
    candidates = host(PLACEHOLDER_IPV4.packed), host(ipv6.packed)
    return [each for each in candidates if len(each) in missing]


def is_placeholder(address: IPAddress) -> bool:
    """Return whether an address of the line Address is one at which nobody reaches the device."""
    return address == PLACEHOLDER_IPV4 or address in PLACEHOLDERS_IPV6


def _by_family(prefixes: Iterable[PackedPrefix]) -> list[str]:
    return [text(prefix) for prefix in sorted(prefixes, key=len)]


def _list(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))
