"""A server learns the outer address of a control tunnel, on real WireGuard.

[s: server] ---- 192.0.2.0/24 ---- [a: agent, which moves from .11 to .12]
"""

import asyncio
import contextlib
import ipaddress
from pathlib import Path

import pytest

from support.netns import netbed
from support.waiting import eventually, wait_until
from wgmap.addresses import Endpoint, control_address
from wgmap.net.iproute import Network
from wgmap.wg.device import Backend, Device, DeviceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.config import CONTROL_PORT
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.endpoints import ControlTunnels
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer

pytestmark = pytest.mark.netns

CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
OWN = ipaddress.IPv6Address("fd77:676d:6170::1")
HOME, AWAY = (ipaddress.ip_address(f"192.0.2.{number}") for number in (11, 12))


async def test_an_agent_that_moves_is_known_at_its_new_address_at_once(  # noqa: PLR0915  # setup
    backend: Backend, tmp_path: Path
) -> None:
    key = PrivateKey.generate()
    server_key = PrivateKey.generate()
    own = control_address(CONTROL, key.public)
    with netbed("wg") as bed:
        server = bed.namespace("s")
        agent = bed.namespace("a")
        _, port = bed.veth(server, agent, ["192.0.2.1/24"], [f"{HOME}/24"])
        spec = TunnelSpec(bed.name("c"), server_key, CONTROL_PORT, OWN, CONTROL)
        async with contextlib.AsyncExitStack() as stack:
            with server.entered():
                network = await stack.enter_async_context(Network())
                device = await ensure_interface(backend, network, spec)

            async def opened() -> Device:
                return device

            with agent.entered():
                tunnel = await backend.open(bed.name("t"))
            machine = Copy()
            peer = Peer(1, "a", bytes(key.public), own.packed, 0, PeerSpec())
            machine.put(1, (peer,))
            peers = ControlPeers(opened, machine, tmp_path / "endpoints")
            running = asyncio.create_task(peers.run())
            tunnels = ControlTunnels(opened)

            async def has_peers() -> bool:
                return bool((await device.read()).peers)

            await eventually(has_peers)

            endpoint = Endpoint(ipaddress.ip_address("192.0.2.1"), 51822)
            to_server = PeerConfig(server_key.public, endpoint, (ipaddress.ip_network(CONTROL),))
            await tunnel.configure(DeviceConfig(key, peers=(to_server,)))
            agent.ip("addr", "add", f"{own}/128", "dev", tunnel.name, "nodad")
            agent.ip("link", "set", tunnel.name, "up")
            agent.ip("route", "add", str(CONTROL), "dev", tunnel.name)

            def says_hello() -> bool:
                return "1 received" in agent.run("ping", "-c1", "-W1", str(OWN), check=False)

            wait_until(says_hello, "the tunnel")
            assert await tunnels.locate(peer, {AWAY}) == HOME
            assert await peers.count_reachable() == 1

            agent.ip("addr", "del", f"{HOME}/24", "dev", port)
            agent.ip("addr", "add", f"{AWAY}/24", "dev", port)
            # wireguard-go would keep sending from the old address for 15 s.
            restated = PeerConfig(server_key.public, endpoint, update_only=True)
            await tunnel.configure(DeviceConfig(peers=(restated,)))
            wait_until(says_hello, "the tunnel from the new address")
            assert await tunnels.locate(peer, {AWAY}) == AWAY

            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
            await tunnel.close()
