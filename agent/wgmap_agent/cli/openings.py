"""The ports and interfaces that a host's firewall must open, for ``wgmap-agent doctor``."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from wgmap.addresses import IPAddress, relay_prefix
from wgmap.cli.firewall_check import EXTERNAL_SOURCES, Opening, neighbours
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_within
from wgmap_agent.core.types import ServerInfo
from wgmap_agent.host.control_client import Json


def of_host(
    config: AgentConfig, servers: Sequence[ServerInfo], *, has_policy: bool
) -> Iterator[Opening]:
    """Yield the ports and interfaces that every host's firewall must open.

    Under a policy the data interface is left out, because the ACL would drop the probe.
    """
    outside = _outside(servers)
    control = config.control
    yield Opening("direct contacts of peers", outside, config.data.port)
    if control.needs_open_port:
        purpose = "revocations, as control.keepalive_s does not keep it open"
        yield Opening(purpose, outside, control.port, is_required=True)
    inside = [server.control_address for server in servers]
    purpose = "messages of map servers, except as replies"
    yield Opening(purpose, inside, LISP_PORT, interface=control.interface)
    relayed = [relay_prefix(server.control_key, config.agent.instance_id)[1] for server in servers]
    purpose = "contacts through the relay"
    yield Opening(purpose, relayed, config.data.port, interface=control.interface)
    if not has_policy:
        own = config.agent.prefixes
        nearby = neighbours(prefix[0] for prefix in own if prefix.num_addresses == 1)
        peers = [address for address in nearby if not is_within(address, own)]
        purpose = "connections of peers, except to ports that you have opened"
        yield Opening(purpose, peers, interface=config.data.interface)


def of_gateway(
    config: AgentConfig, servers: Sequence[ServerInfo], gateway: Json, *, has_policy: bool
) -> Iterator[Opening]:
    """Yield the additional ports and interfaces that a gateway member's firewall must open."""
    inside = [server.control_address for server in servers]
    purpose = "device updates from the other members"
    yield Opening(purpose, inside, GATEWAY_PORT, interface=config.control.interface)
    if not gateway["is_active"]:  # A standby drops the devices' packets itself.
        return
    yield Opening("the tunnels of devices", _outside(servers), gateway["port"])
    if not has_policy:
        devices = neighbours(ip_network(pool)[-1] for pool in gateway["pools"])
        interface = config.gateway.interface
        yield Opening("packets of devices", devices, interface=interface, is_forwarded=True)


def _outside(servers: Sequence[ServerInfo]) -> list[IPAddress]:
    """Return underlay source addresses for the firewall probes.

    They include the map servers' addresses, which a host without a default route still reaches.
    """
    literals = (host.literal for server in servers for host in server.endpoints)
    return [*EXTERNAL_SOURCES, *(endpoint.address for endpoint in literals if endpoint)]
