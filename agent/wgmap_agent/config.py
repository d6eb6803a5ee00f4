"""The agent's configuration file (TOML), and the identity that a host gets when it joins.

The file belongs to people: it may be absent once the host has joined, and where both say the same
thing the file counts.
"""

import ipaddress
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, NamedTuple, Self

from pydantic import AfterValidator, Field, model_validator

from wgmap.addresses import PRIVATE, IPNetwork
from wgmap.config import (
    Address6Field,
    DocumentedSection,
    EndpointField,
    InterfaceField,
    KeyField,
    ListenField,
    NameField,
    Network6Field,
    NetworkField,
    Section,
    check,
    read,
)
from wgmap.errors import ConfigError
from wgmap.net.routes import MAIN_TABLE
from wgmap_agent.core.records import is_inside
from wgmap_agent.paths import SOCKET

IDENTITY = "identity.toml"  # in the state directory
# What a map server may have routed into tunnels by itself; of IPv6 RFC 4193.
ROUTED: tuple[IPNetwork, ...] = (*PRIVATE, ipaddress.IPv6Network("fc00::/7"))
Port = Annotated[int, Field(gt=0, lt=65536)]
_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
DomainField = Annotated[str, Field(max_length=180, pattern=rf"^{_LABEL}(\.{_LABEL})*$")]


def _pattern(text: str) -> str:
    try:
        re.compile(text)
    except re.error as error:
        raise ValueError(f"not a regular expression: {error}") from error
    return text


PatternField = Annotated[str, Field(max_length=1024), AfterValidator(_pattern)]


class AgentSection(DocumentedSection):
    """``[agent]``: who this agent is, what it registers and what it routes."""

    name: NameField
    """Name of this peer, as enrolled."""
    instance: int = Field(default=0, ge=0, lt=1 << 32)
    """Virtual network of this peer, as enrolled."""
    prefixes: tuple[NetworkField, ...] = Field(min_length=1, max_length=64)
    """Overlay prefixes of this host, as enrolled."""
    overlay: tuple[NetworkField, ...] = Field(min_length=1, max_length=64)
    """Prefixes whose packets go through tunnels."""
    state_dir: Path = Path("/var/lib/wgmap-agent")
    """Folder of the private keys and of what the agent keeps between runs."""
    socket: Path = SOCKET
    """Unix socket on which the agent answers `wgmap-agent status` and its like."""
    ttl_minutes: int = Field(default=60, gt=0, le=1440)
    """TTL of this host's mapping; servers cap it at 60. It expires after three unrenewed TTLs."""
    early_packets: bool = True
    """Send the first packets to a peer sealed, without waiting for the tunnel. They have no forward
    secrecy against a later theft of a data key."""
    idle_timeout_s: float = Field(default=900.0, ge=180)  # so long WireGuard has a session
    """Remove a tunnel after this many seconds without data."""
    handshake_timeout_s: float = Field(default=90.0, gt=0)  # when WireGuard stops trying
    """Remove a peer that answers no handshake for this long."""
    lookup_timeout_s: float = Field(default=10.0, ge=1, le=60)
    """Reject queued packets when no map server answers for this many seconds."""
    control_port: Port | None = None
    """Reach all map servers at this UDP port, their `control.also_port`: for a network that allows
    only one port, such as 443. Peers then reach this host through a relay if they must."""


class TunSection(DocumentedSection):
    """``[tun]``: the device that catches packets to destinations without a tunnel."""

    interface: InterfaceField = "wgm-tun"
    """Name of the interface."""
    mtu: int = Field(default=1420, ge=1280, le=65535)
    """MTU of all interfaces of the agent; less where the underlay's is less."""
    masquerade: PatternField = "docker0|br-[0-9a-f]{12}|podman[0-9]+"
    """Regular expression for the interfaces of containers. Their packets reach the overlay with the
    address of this host; empty: none."""


class ControlSection(DocumentedSection):
    """``[control]``: the WireGuard interface to the map servers."""

    interface: InterfaceField = "wgm-ctl"
    """Name of the interface."""
    port: Port = 51822
    """UDP port on the underlay."""
    prefix: Network6Field = ipaddress.IPv6Network("fd77:676d:6170::/64")
    """Prefix of all control addresses, as on the servers."""
    keepalive_s: int = Field(default=25, ge=0, lt=65536)
    """Seconds between two keepalives, which keep a NAT open; 0: none."""


class DataSection(DocumentedSection):
    """``[data]``: the WireGuard interface to other agents."""

    interface: InterfaceField = "wgm-data"
    """Name of the interface."""
    port: Port = 51820
    """UDP port on the underlay. Map servers relay only to their `control.relay_ports`."""
    key_max_age_hours: float = Field(default=0.0, ge=0, le=87600)
    """Replace the data key at this age; 0: only on `wgmap-agent rotate-key`."""


class NamesSection(DocumentedSection):
    """``[names]``: the names of peers on this host."""

    domain: DomainField = "wgmap"
    """Domain of the names: `web1` is `web1.wgmap`. 127.0.0.66 answers for it."""


class MetricsSection(DocumentedSection):
    """``[metrics]``: the metrics endpoint, for Prometheus."""

    listen: ListenField | None = None
    """Path of a unix socket (0660), or ADDRESS:PORT; absent: none."""


class LocatorEntry(DocumentedSection):
    """``[[underlay.locator]]``: how own addresses in a prefix are registered (RFC 9301, 5.4)."""

    prefix: NetworkField
    """Prefix of own underlay addresses; the first entry that matches counts."""
    priority: int = Field(default=1, ge=0, le=255)
    """Peers use the endpoint with the lowest priority; 255: not registered."""
    weight: int = Field(default=100, ge=0, le=100)
    """Share of the traffic among equal priorities."""


class UnderlaySection(DocumentedSection):
    """``[underlay]``: the network that carries the tunnels."""

    locator: tuple[LocatorEntry, ...] = Field(default=(), max_length=64)
    """Without one the first address of each family has priority 1, the others 2."""
    failback_interval_s: float = Field(default=60.0, ge=1, le=3600)
    """After a failover, try a peer's best endpoint again after this many seconds; the interval
    doubles each time."""
    fwmark: int = Field(default=0, ge=0, lt=1 << 32)
    """Mark of the tunnels' own packets. Needed where the overlay covers underlay addresses; 0: the
    overlay's routes are in the main table."""
    table: int = Field(default=4342, gt=255, lt=1 << 31)
    """Routing table of the overlay with a mark."""


class CacheSection(DocumentedSection):
    """``[cache]``: known peers, which stay reachable while no map server answers."""

    enabled: bool = True
    """Keep known peers on disk."""
    max_peers: int = Field(default=1024, gt=0, le=16384)
    """Number of peers to keep."""
    max_age_hours: float = Field(default=24.0, gt=0, le=8760)
    """Use a mapping for this many hours after the last authoritative answer."""


class ServerEntry(DocumentedSection):
    """``[[server]]``: a map server."""

    name: NameField
    """Name of the server in the cluster."""
    control_key: KeyField
    """Public key of its control interface."""
    endpoint: EndpointField
    """Underlay address and control port."""
    control_address: Address6Field
    """Address inside the control tunnel."""


class AgentConfig(DocumentedSection):
    """The whole file."""

    agent: AgentSection
    tun: TunSection = TunSection()
    control: ControlSection = ControlSection()
    data: DataSection = DataSection()
    underlay: UnderlaySection = UnderlaySection()
    cache: CacheSection = CacheSection()
    names: NamesSection = NamesSection()
    metrics: MetricsSection = MetricsSection()
    server: tuple[ServerEntry, ...] = Field(min_length=1, max_length=32)
    """Map servers to begin with; they name the others."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        overlay = self.agent.overlay
        for prefix in self.agent.prefixes:
            if not any(is_inside(prefix, one) for one in overlay):
                raise ValueError(f"prefix {prefix} is not inside the overlay")
        for server in self.server:
            address = server.endpoint.address
            if not self.underlay.fwmark and any(address in one for one in overlay):
                why = f"server {server.name} at {address} is inside the overlay"
                raise ValueError(f"{why}: set underlay.fwmark")
        return self

    @property
    def table(self) -> int:
        """The routing table of the overlay."""
        return self.underlay.table if self.underlay.fwmark else MAIN_TABLE


class IdentityAgent(Section):
    """Who a host is."""

    name: NameField
    instance: int = Field(ge=0, lt=1 << 32)
    prefixes: tuple[NetworkField, ...] = Field(min_length=1, max_length=64)
    overlay: tuple[NetworkField, ...] = Field(min_length=1, max_length=64)


class IdentityControl(Section):
    """Where control addresses are."""

    prefix: Network6Field


class Identity(Section):
    """What a map server tells a host that joins: nothing else is taken from it."""

    agent: IdentityAgent
    control: IdentityControl
    server: tuple[ServerEntry, ...] = Field(min_length=1, max_length=32)


class Place(NamedTuple):
    """What a host has before it has an identity."""

    state_dir: Path
    socket: Path
    control_interface: str


def load(path: Path) -> AgentConfig:
    """Read a configuration file, with this host's identity under it; raises ConfigError."""
    values = _own(path)
    identity = _place(values).state_dir / IDENTITY
    if identity.exists():
        known = read(identity)
        told = check(known, Identity, str(identity))
        if "overlay" not in values.get("agent", {}):
            _check_private(told.agent.overlay, "agent.overlay", path)
        if "prefix" not in values.get("control", {}):
            _check_private((told.control.prefix,), "control.prefix", path)
        for name in ("agent", "control"):
            values[name] = {**known[name], **values.get(name, {})}
        values.setdefault("server", known["server"])
    elif not path.exists():
        raise ConfigError(f"{path}: no such file, and this host has not joined: wgmap-agent join")
    return check(values, AgentConfig, str(path))


def _check_private(prefixes: Iterable[IPNetwork], key: str, path: Path) -> None:
    """See to it that no map server takes over a host's other traffic; raises ConfigError."""
    for one in prefixes:
        if not any(is_inside(one, wide) for wide in ROUTED):
            advice = f"If that is right, set {key} in {path}"
            raise ConfigError(f"the map servers want {one} in tunnels, which is public. {advice}")


def place(path: Path) -> Place:
    """Return where a host that has no identity yet keeps its state; raises ConfigError."""
    return _place(_own(path))


def fixed_identity(path: Path) -> list[str]:
    """Return the keys of a file that would override a new identity; raises ConfigError."""
    own = _own(path).get("agent", {})
    return [f"agent.{name}" for name in ("name", "instance", "prefixes") if name in own]


def control_port(path: Path) -> int | None:
    """Return ``agent.control_port`` of a host that may have no identity; raises ConfigError."""
    port = _own(path).get("agent", {}).get("control_port")
    return port if isinstance(port, int) else None


def _own(path: Path) -> dict[str, Any]:
    """Read what people wrote; raises ConfigError."""
    values = read(path) if path.exists() else {}
    for name in ("agent", "control"):
        if not isinstance(values.get(name, {}), dict):
            raise ConfigError(f"{path}: {name}: expected a section")
    return values


def _place(values: dict[str, Any]) -> Place:
    agent = AgentSection.model_construct(**values.get("agent", {}))
    control = ControlSection.model_construct(**values.get("control", {}))
    return Place(Path(str(agent.state_dir)), Path(str(agent.socket)), str(control.interface))
