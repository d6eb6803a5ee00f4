"""Derives a device's WireGuard config from the state. Its private key never reaches a server."""

from ipaddress import ip_address

from wgmap.addresses import HostPort
from wgmap_cluster.peer_config import device_file
from wgmap_cluster.peer_config.device_file import DeviceFile, DnsChoice, FileView, Gateway
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State


def render(
    device: Peer,
    state: State,
    endpoint: HostPort | None = None,
    dns: DnsChoice = None,
    mtu: int = device_file.MTU,
) -> str:
    """Return the text of a device's WireGuard config, for clients that trust this server."""
    return DeviceFile.model_validate(values(device, state, endpoint)).render(dns, mtu)


def values(device: Peer, state: State, endpoint: HostPort | None = None) -> FileView:
    """Return the values for the WireGuard config of a device that is not revoked.

    ``endpoint`` replaces the group's address, and its port if it has one.
    """
    group = state.peers[device.spec.group]
    settings = group.spec.as_group
    assert settings is not None, "the state machine lets peers join only groups"
    tenant = state.tenant(device.tenant)
    host, port = endpoint or (str(ip_address(settings.address)), 0)
    return device_file.values(
        device.spec.prefixes,
        Gateway(settings.gateway_key, group.spec.pools, HostPort(host, port or settings.port)),
        state.overlay(device.tenant),
        tenant.domain if tenant else "",
        uses_exit=device.spec.uses_exit,
    )
