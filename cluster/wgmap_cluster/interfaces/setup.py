"""Creates and configures a server's WireGuard interfaces: key, port, address and route.

The supervisor maintains the control interface, and the replica the mesh interface. Both survive a
restart of the server: correct settings are left alone, and this module never touches peers.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from ipaddress import ip_address, ip_interface
from typing import NoReturn

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.daemon.log import Logger
from wgmap.errors import ConfigError, WgmapError
from wgmap.net.iproute import Network
from wgmap.net.routes import MIN_MTU, SCOPE_UNIVERSE, Route
from wgmap.wg import probe
from wgmap.wg.interface import Backend, InterfaceConfig, WireGuardInterface
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.membership import membership_file
from wgmap_cluster.runtime.state_dir import CONTROL_KEY, MESH_KEY, load_key

CONTROL_MTU = 1420  # for relayed packets; the route to the agents has MIN_MTU
# All answers and relayed packets wait for wireguard-go in one queue. Its usual 500 packets are
# reached after a few large answers to one tenant. The kernel's WireGuard does not use this queue.
QUEUE_PACKETS = 8192
RETRY_S = 1.0
_LOG = Logger("interfaces")


@dataclass(frozen=True, slots=True)
class TunnelSpec:
    """The desired configuration of a WireGuard interface.

    ``prefix`` is routed through the interface. If it is None, the caller routes each peer.
    That route has the smallest MTU, because a narrow path may drop larger packets without an ICMP
    error. Longer messages travel in ``wgmap.protocol.parts``.
    """

    interface: str
    key: PrivateKey
    port: int
    address: IPAddress
    prefix: IPNetwork | None = None
    mtu: int = CONTROL_MTU


def control_tunnel(config: ServerConfig) -> TunnelSpec | None:
    """Return the control interface's spec, or None with ``insecure_listen``.

    The whole control prefix is routed through it. Raises ConfigError.
    """
    if config.control.insecure_listen:
        return None
    _, own = membership_file.load(config)
    control = config.control
    key = _load_own_key(config, CONTROL_KEY, own.control_key)
    address = ip_address(own.control_address)
    if address not in control.prefix:
        raise ConfigError(f"control.prefix cannot be changed: this server's address is {address}")
    return TunnelSpec(control.interface, key, control.port, address, control.prefix)


def relay_key(config: ServerConfig) -> PublicKey | None:
    """Return this server's public control key, or None if the server does not relay.

    Relay addresses are derived from that key. Raises ConfigError.
    """
    control = control_tunnel(config)
    return control.key.public if control and config.control.relay else None


def mesh_tunnel(config: ServerConfig) -> TunnelSpec | None:
    """Return the mesh interface's spec, or None if there is no mesh. Raises ConfigError."""
    if config.control.insecure_listen or config.etcd:
        return None
    _, own = membership_file.load(config)
    mesh = config.mesh
    key = _load_own_key(config, MESH_KEY, own.mesh_key)
    return TunnelSpec(mesh.interface, key, mesh.port, ip_address(own.mesh_address), mtu=MIN_MTU)


def _load_own_key(config: ServerConfig, name: str, expected: bytes) -> PrivateKey:
    """Load a private key, and check it against the public key that the cluster knows."""
    key = load_key(config.server.state_dir, name)
    if key.public != expected:
        path = config.server.state_dir / name
        fix = "put the right one back, or replace this server"
        raise ConfigError(f"{path} is not the key of {config.server.name}; {fix}")
    return key


async def open_interface(name: str) -> WireGuardInterface:
    """Open an interface to read or configure its peers. Raises WireGuardError and ConfigError."""
    backend = await probe.choose()
    return await backend.open(name, udp_gro=False)


async def ensure_interface(
    backend: Backend, network: Network, spec: TunnelSpec
) -> WireGuardInterface:
    """Open or create an interface and correct it. Raises WireGuardError and NetworkError."""
    # The firewall's rate limits must count each datagram.
    wireguard = await backend.open(spec.interface, udp_gro=False)
    try:
        state = await wireguard.read_settings()
        # Setting a private key ends all sessions of an interface, even if the key is the same.
        change = InterfaceConfig(
            private_key=None if state.public_key == spec.key.public else spec.key,
            listen_port=None if state.listen_port == spec.port else spec.port,
        )
        if change != InterfaceConfig():
            await wireguard.configure(change)
        await configure_network(network, spec)
    except WgmapError:
        await wireguard.close()
        raise
    return wireguard


async def configure_network(network: Network, spec: TunnelSpec) -> None:
    """Bring an interface up, and set its address and route. Raises NetworkError.

    Forwarding from the interface is disabled, even if the host is a router: an agent must not reach
    the servers' underlay through its control tunnel.
    """
    await network.forbid_forwarding(spec.interface)
    await network.up(spec.interface, spec.mtu, QUEUE_PACKETS)
    own = ip_interface(host_prefix(spec.address))
    await network.add_address(spec.interface, own)
    index = network.index(spec.interface)
    for address in await network.addresses():
        if address.index == index and address.scope == SCOPE_UNIVERSE and address.interface != own:
            await network.delete_address(spec.interface, address.interface)
    if spec.prefix is not None:
        route = Route(spec.prefix, spec.interface, spec.address, mtu=MIN_MTU)
        await network.set_routes(spec.interface, [route])


def interface_index(interface: str) -> int:
    """Return an interface's index, which changes when it is recreated, or 0 if it is missing."""
    try:
        return socket.if_nametoindex(interface)
    except OSError:
        return 0


async def run_with_interface(
    open_wireguard: Callable[[], Awaitable[WireGuardInterface]],
    step: Callable[[WireGuardInterface], Awaitable[None]],
) -> NoReturn:
    """Open an interface, and call ``step`` with it repeatedly until cancelled.

    After an error the interface is opened again, because it may have been deleted or replaced.
    """
    while True:
        try:
            wireguard = await open_wireguard()
            try:
                while True:
                    await step(wireguard)
            finally:
                await wireguard.close()
        except (WgmapError, OSError) as error:
            _LOG.warning("interface failed; reopening it", reason=error, retry_in_s=RETRY_S)
        await asyncio.sleep(RETRY_S)
