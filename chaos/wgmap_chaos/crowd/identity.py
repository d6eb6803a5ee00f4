"""The names, keys and addresses of simulated hosts and of their map servers."""

from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address

from wgmap.addresses import HostPort, IPAddress, control_address, host_prefix
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.types import ServerInfo
from wgmap_chaos.lab.topology import CONTROL_PREFIX


@dataclass(frozen=True, slots=True)
class ServerEndpoint:
    """The name, addresses and key of a map server."""

    name: str
    endpoint: tuple[str, int]
    key: PublicKey
    control: IPv6Address

    @property
    def info(self) -> ServerInfo:
        """The server as an agent's configuration has it."""
        return ServerInfo(self.name, self.key, (HostPort(*self.endpoint),), self.control)


class EndpointKind(Enum):
    """The endpoint that a host registers. Its address is always the host's underlay address."""

    PUBLIC = auto()  # It is proven with NAT probes.
    BEHIND_NAT = auto()  # Likewise, and the host has a private address behind it.
    ALLOWED = auto()  # The enrolment allows it, and the host sends no probes.
    NUMBERED = auto()  # Likewise, and its port is the registration's number (``events.number_in``).

    @property
    def is_probed(self) -> bool:
        """Whether the host discovers and proves its endpoint with NAT probes."""
        return self in {EndpointKind.PUBLIC, EndpointKind.BEHIND_NAT}


@dataclass(frozen=True)
class Identity:
    """The name, keys and addresses of a simulated host."""

    name: str
    control_key: PrivateKey
    data_key: PublicKey  # Any 32 bytes will do that no other host has.
    eids: tuple[IPAddress, ...]  # its addresses in the overlay
    underlay: tuple[IPv4Address, ...]  # It starts at the first, and each move takes the next.
    tenant: TenantId = DEFAULT_TENANT
    endpoint_kind: EndpointKind = EndpointKind.PUBLIC

    @cached_property
    def control_address(self) -> IPv6Address:
        """The address inside the control tunnels."""
        return control_address(CONTROL_PREFIX, self.control_key.public)

    def enrolment(self) -> dict[str, object]:
        """Return the host's entry for ``POST /v1/imports``. Its tenant has ``tenant_name``."""
        peer: dict[str, object] = {
            "name": self.name,
            "prefixes": [str(host_prefix(eid)) for eid in self.eids],
            "tenant": tenant_name(self.tenant),
            "control_key": str(self.control_key.public),
        }
        if not self.endpoint_kind.is_probed:
            peer["allowed_endpoints"] = [str(host_prefix(own)) for own in self.underlay]
        return peer


def tenant_name(instance_id: int) -> str:
    """Return the name of the simulated hosts' tenant that has an instance ID."""
    return f"tenant{instance_id}" if instance_id else "default"
