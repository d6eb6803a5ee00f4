"""The configuration file of a shared gateway's machine, which ``enable-shared-gateway`` writes."""

from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Literal

from pydantic import Field

from wgmap.config import DocumentedSection, NameField, Network4Field
from wgmap_agent import paths
from wgmap_agent.config import MIN_ENFORCED_AGE_HOURS
from wgmap_agent.core.settings import PostQuantum
from wgmap_agent.shared_gateway.firewall.machine_rules import Shares
from wgmap_agent.shared_gateway.placement import MAX_TENANTS_PER_WORKER

_SHARES = Shares()


class SharedGatewayConfig(DocumentedSection):
    """All settings in the configuration file of a shared gateway's machine."""

    gateway: NameField
    """Name of the shared gateway."""
    seat: int = Field(ge=1, le=2)
    """Number of this machine in the pair."""
    servers: tuple[str, ...] = Field(min_length=1, max_length=32)
    """URLs of the map servers' admin API."""
    ca_file: Path | None = None
    """Certificates that the API's must be signed by; absent: those of the system."""
    token_file: Path
    """File with the token of this seat."""
    key_file: Path
    """File with the private key of the gateway."""
    resolvers: tuple[IPv4Address, ...] = Field(default=(), max_length=3)
    """DNS servers for the Internet's names; empty: those of this machine."""
    address: IPv4Address | None = None
    """This machine's own address for the tenants' tunnels; absent: the one towards the servers."""
    client_networks: tuple[Network4Field, ...] = Field(default=(), max_length=1024)
    """Private or directly connected networks with customers' hosts and devices. The tenants'
    tunnels reach no other such networks."""
    megabits_per_s: int = Field(default=_SHARES.megabits_per_s, ge=1, le=100_000)
    """Each tenant's share, for each of its ports and the exit, in each direction."""
    packets_per_s: int = Field(default=_SHARES.packets_per_s, ge=100, le=10_000_000)
    """The same share in packets."""
    connections: int = Field(default=_SHARES.connections, ge=256, le=1 << 20)
    """Connections that each tenant may have through the exit."""
    enforced_max_age_hours: float | None = Field(default=None, ge=MIN_ENFORCED_AGE_HOURS, le=8760)
    """Give every tenant's agent this `cache.max_age_hours`, and `cache.enforce_max_age`; absent:
    unconfirmed rights end after seven days."""
    post_quantum: PostQuantum | None = None
    """Give every tenant's agent this `agent.post_quantum`; absent: its default. It concerns the
    tunnels to the tenants' hosts, not those to devices. A change restarts the tenants' agents."""
    tenants_per_worker: int | None = Field(default=None, ge=1, le=MAX_TENANTS_PER_WORKER)
    """Tenants whose agents share one process; with 1, none do; absent: 25, but shared workers of
    another size stay until the next boot. A signed tenant is always alone, as is one with a
    hand-off. A new number makes the machine set up its tenants anew, so set it on the standby."""
    launcher: Literal["systemd", "processes"] = "systemd"
    """Run the workers as units, or as plain processes without limits, as in a lab."""
    directory: Path = paths.TENANTS
    """Directory for the status and the tenants' files. The units expect the default."""
    netns_prefix: NameField = "wgmap-tenant-"
    """Start of the names in `ip netns`, which end with the slot."""
    first_uid: int = Field(default=1_900_000_000, ge=65_536, le=2_000_000_000)
    """First of 31,000 user and group IDs for the workers, which must be unused on this machine."""
    handoff: dict[str, Any] = Field(default={})  # ``Handoffs`` validates each entry alone.
    """Links from tenants to your own routers: see below."""
