"""Derives a device's WireGuard config from the state. Its private key never reaches a server."""

from ipaddress import ip_address

from msgspec.structs import replace

from wgmap.addresses import HostPort
from wgmap_cluster.peer_config import device_file
from wgmap_cluster.peer_config.device_file import DeviceFile, FileOptions, FileView, Gateway
from wgmap_cluster.state import formats
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

NOT_STORED = (
    "the file's DNS, endpoint and MTU are not stored until wgmap confirm-upgrade, so give them"
    " again with a new key"
)


def render(device: Peer, state: State, options: FileOptions | None = None) -> str:
    """Return the text of a device's WireGuard config, for clients that trust this server."""
    options = options or FileOptions.of(device.spec.file)
    file = DeviceFile.parse(values(device, state, options.endpoint))
    return file.render(options.dns, options.mtu)


def storable(spec: PeerSpec, state: State) -> PeerSpec:
    """Return a peer's settings, without the options of its file if the format cannot keep them."""
    return spec if formats.version(state) >= PeerSpec.ADDED["file"] else replace(spec, file=None)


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
