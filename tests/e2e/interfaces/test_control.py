"""A server gives an enrolled peer a control tunnel, on real WireGuard.

[s: server] ---- 192.0.2.0/24 ---- [a: agent]
"""

import asyncio
import contextlib
import ipaddress
from pathlib import Path

import pytest

from support.netns import netbed
from support.waiting import eventually, wait_until
from wgmap.addresses import Endpoint, control_address
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.net.iproute import Network
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig, WireGuardInterface
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.config import CONTROL_PORT
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer

pytestmark = pytest.mark.netns

CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
OWN = ipaddress.IPv6Address("fd77:676d:6170::1")
HOME = ipaddress.ip_address("192.0.2.11")


async def test_an_enrolled_peer_gets_a_tunnel_and_counts_as_reachable(
    backend: Backend, tmp_path: Path
) -> None:
    key = PrivateKey.generate()
    server_key = PrivateKey.generate()
    own = control_address(CONTROL, key.public)
    with netbed("wg") as bed:
        server = bed.namespace("s")
        agent = bed.namespace("a")
        bed.veth(server, agent, ["192.0.2.1/24"], [f"{HOME}/24"])
        spec = TunnelSpec(bed.name("c"), server_key, CONTROL_PORT, OWN, CONTROL)
        async with contextlib.AsyncExitStack() as stack:
            with server.entered():
                network = await stack.enter_async_context(Network())
                device = await ensure_interface(backend, network, spec)

            async def opened() -> WireGuardInterface:
                return device

            with agent.entered():
                tunnel = await backend.open(bed.name("t"))
            machine = Copy()
            peer = Peer(
                PeerNumber(1), "a", bytes(key.public), own.packed, DEFAULT_TENANT, PeerSpec()
            )
            machine.put(1, (peer,))
            peers = ControlPeers(opened, machine, tmp_path / "endpoints")
            running = asyncio.create_task(peers.run())

            async def has_peers() -> bool:
                return bool((await device.read()).peers)

            await eventually(has_peers)

            endpoint = Endpoint(ipaddress.ip_address("192.0.2.1"), 51822)
            to_server = PeerConfig(server_key.public, endpoint, (ipaddress.ip_network(CONTROL),))
            await tunnel.configure(InterfaceConfig(key, peers=(to_server,)))
            agent.ip("addr", "add", f"{own}/128", "dev", tunnel.name, "nodad")
            agent.ip("link", "set", tunnel.name, "up")
            agent.ip("route", "add", str(CONTROL), "dev", tunnel.name)

            def says_hello() -> bool:
                return "1 received" in agent.run("ping", "-c1", "-W1", str(OWN), check=False)

            wait_until(says_hello, "the tunnel")
            assert await peers.count_reachable() == 1

            running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await running
            await tunnel.close()
