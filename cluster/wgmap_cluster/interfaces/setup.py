"""A server's WireGuard interfaces: what they should be, compared with what the machine has.

The supervisor keeps the control interface, the replica that of the mesh. Interfaces survive
restarts of the daemon: what is there and right is not touched, and peers never are.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from ipaddress import ip_interface
from typing import NoReturn

from wgmap.addresses import IPAddress, IPNetwork, control_address, host_prefix
from wgmap.daemon.log import Log
from wgmap.errors import ConfigError, WgmapError
from wgmap.net.iproute import Network
from wgmap.net.routes import Route
from wgmap.net.rtnetlink import SCOPE_UNIVERSE
from wgmap.wg import probe
from wgmap.wg.device import Backend, Device, DeviceConfig
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.state_dir import CONTROL_KEY, MESH_KEY, load_key

MTU = 1420
RETRY_S = 1.0
_LOG = Log("interfaces")


@dataclass(frozen=True, slots=True)
class TunnelSpec:
    """What an interface has to be.

    ``prefix`` is routed over it; None: there is a route for each peer, which is others' to set.
    """

    interface: str
    key: PrivateKey
    port: int
    address: IPAddress
    prefix: IPNetwork | None = None


def control_tunnel(config: ServerConfig) -> TunnelSpec | None:
    """Return the interface to the agents, if there is one: the whole /64 is behind it.

    Raises ConfigError.
    """
    if config.control.insecure_listen:
        return None
    own, control = config.own, config.control
    key = _own_key(config, CONTROL_KEY, own.control_key if own else None)
    address = own.control_address if own else control_address(control.prefix, key.public)
    if address not in control.prefix:
        raise ConfigError(f"control_address {address} is not in control.prefix")
    return TunnelSpec(control.interface, key, control.port, address, control.prefix)


def relay_key(config: ServerConfig) -> PublicKey | None:
    """Return the control key of this server, from which relay addresses derive; None: no relay.

    Raises ConfigError.
    """
    control = control_tunnel(config)
    return control.key.public if control and config.control.relay else None


def mesh_tunnel(config: ServerConfig) -> TunnelSpec | None:
    """Return the interface to the other servers, if there is one; raises ConfigError."""
    own, mesh = config.own, config.mesh
    if mesh is None:
        return None
    if own is None:
        raise ConfigError("[mesh] requires a [[bootstrap.server]] of this server: its addresses")
    key = _own_key(config, MESH_KEY, own.mesh_key)
    return TunnelSpec(mesh.interface, key, mesh.port, own.mesh_address)


def _own_key(config: ServerConfig, name: str, wanted: bytes | None) -> PrivateKey:
    key = load_key(config.server.state_dir, name)
    if wanted is not None and key.public != wanted:
        path = config.server.state_dir / name
        raise ConfigError(f"bootstrap.server {config.server.name}: its key is not that of {path}")
    return key


async def open_interface(name: str) -> Device:
    """Open an interface whose peers are kept or looked at; raises DeviceError, ConfigError."""
    return await (await probe.choose()).open(name)


async def ensure_interface(backend: Backend, network: Network, spec: TunnelSpec) -> Device:
    """Adopt or make the interface and apply what differs; raises DeviceError, NetworkError."""
    device = await backend.open(spec.interface)
    try:
        state = await device.read()
        # Setting a private key ends all sessions of a device, even where it is the same one.
        change = DeviceConfig(
            private_key=None if state.public_key == spec.key.public else spec.key,
            listen_port=None if state.listen_port == spec.port else spec.port,
        )
        if change != DeviceConfig():
            await device.configure(change)
        await configure_network(network, spec)
    except WgmapError:
        await device.close()
        raise
    return device


async def configure_network(network: Network, spec: TunnelSpec) -> None:
    """Have the interface up, with its address and route; raises NetworkError.

    Nothing that comes in by it is forwarded, whatever the machine forwards otherwise: an agent
    must not reach the servers' underlay through its control tunnel.
    """
    await network.forbid_forwarding(spec.interface)
    await network.up(spec.interface, MTU)
    own = ip_interface(host_prefix(spec.address))
    await network.add_address(spec.interface, own)
    for one in (await network.addresses()).get(spec.interface, ()):
        if one.scope == SCOPE_UNIVERSE and one.address != own:
            await network.delete_address(spec.interface, one.address)
    if spec.prefix is not None:
        await network.set_routes(spec.interface, [Route(spec.prefix, spec.interface, spec.address)])


def interface_index(interface: str) -> int:
    """Return an interface's number, which is another one once it was made again; 0: none."""
    try:
        return socket.if_nametoindex(interface)
    except OSError:
        return 0


async def run_with_device(
    open_device: Callable[[], Awaitable[Device]], step: Callable[[Device], Awaitable[None]]
) -> NoReturn:
    """Call ``step`` with a device for ever; after an error the device is opened again.

    For it may be gone, and another one in its place.
    """
    while True:
        try:
            device = await open_device()
            try:
                while True:
                    await step(device)
            finally:
                await device.close()
        except (WgmapError, OSError) as error:
            _LOG.warning("interface failed; reopening it", reason=error, retry_in_s=RETRY_S)
        await asyncio.sleep(RETRY_S)
