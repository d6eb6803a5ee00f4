"""A server accepts an agent again whose wall clock went back, on real WireGuard.

[s: server's control interface] ---- [a: an agent's device]

The server first accepts an initiation from tomorrow (``support.builders.initiation``), so for it
the agent's clock has gone back by a day. ``WGMAP_LONG=1`` waits for the
real 180 s of silence and the next periodic check. The usual run shortens both.
"""

import asyncio
import contextlib
import ipaddress
import os
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders.initiation import RESPONSE, initiation
from support.netns import Namespace, Netbed, netbed
from support.waiting import TIME_SCALE, TIMEOUT_S, eventually
from wgmap.addresses import Endpoint, control_address
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.net.iproute import Network
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig, PeerState, WireGuardInterface
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab.namespace import socket_in
from wgmap_cluster.interfaces import control, control_plan
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer

LONG = bool(os.environ.get("WGMAP_LONG"))
pytestmark = [pytest.mark.netns, pytest.mark.slow]

CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
OWN = ipaddress.IPv6Address("fd77:676d:6170::1")
SERVER = Endpoint(ipaddress.ip_address("192.0.2.1"), 51822)
DAY_S = 86_400
NEVER_S = 1e9
INITIATION_BYTES = 148


def take_tomorrow(agent: Namespace, key: PrivateKey, server: PrivateKey) -> None:
    """Make the server accept an initiation from the agent with tomorrow's timestamp."""
    with socket_in(agent.name, socket.AF_INET) as sender:
        sender.setblocking(True)
        sender.settimeout(0.5 * TIME_SCALE)
        for _ in range(20):
            wall_s = time.clock_gettime(time.CLOCK_REALTIME) + DAY_S
            message = initiation(key, server.public, wall_s)
            sender.sendto(message, (str(SERVER.address), SERVER.port))
            with contextlib.suppress(TimeoutError):
                assert sender.recv(1024)[0] == RESPONSE
                return
    pytest.fail("the server does not take the initiation")


async def peer_state(device: WireGuardInterface) -> PeerState:
    (peer,) = (await device.read()).peers.values()
    return peer


async def has_peers(device: WireGuardInterface) -> bool:
    return bool((await device.read()).peers)


async def has_repeated_its_initiation(device: WireGuardInterface) -> bool:
    peer = await peer_state(device)
    assert peer.last_handshake is None, "the server accepted an older timestamp"
    return peer.tx_bytes >= 2 * INITIATION_BYTES


async def has_handshake(device: WireGuardInterface) -> bool:
    return (await peer_state(device)).last_handshake is not None


@contextlib.asynccontextmanager
async def server(
    bed: Netbed, backend: Backend, namespace: Namespace, key: PrivateKey, agent: PrivateKey
) -> AsyncIterator[None]:
    """Run the server's control interface, with one enrolled agent."""
    spec = TunnelSpec(bed.name("c"), key, SERVER.port, OWN, CONTROL)
    address = control_address(CONTROL, agent.public).packed
    machine = Copy()
    machine.put(
        1, (Peer(PeerNumber(1), "a1", bytes(agent.public), address, DEFAULT_TENANT, PeerSpec()),)
    )
    with namespace.entered():
        network = Network()
        await network.__aenter__()
        device = await ensure_interface(backend, network, spec)

    async def opened() -> WireGuardInterface:
        return device

    task = asyncio.create_task(ControlPeers(opened, machine, Path(os.devnull) / "none").run())
    try:
        await eventually(lambda: has_peers(device))
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        await device.close()
        await network.__aexit__(None, None, None)


async def test_an_agent_whose_clock_went_back_is_accepted_again(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    silent_s = SESSION_TIMEOUT_S
    check_s = control.FULL_SYNC_INTERVAL_S
    if not LONG:
        silent_s = check_s = 1.0
        monkeypatch.setattr(control, "FULL_SYNC_INTERVAL_S", check_s)
        monkeypatch.setattr(
            control_plan, "SESSION_TIMEOUT_S", NEVER_S
        )  # The control: no peer is reset.
    key = PrivateKey.generate()
    agent = PrivateKey.generate()
    with netbed("cb") as bed:
        servers = bed.namespace("s")
        agents = bed.namespace("a")
        bed.veth(servers, agents, [f"{SERVER.address}/24"], ["192.0.2.11/24"])
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(server(bed, backend, servers, key, agent))
            await asyncio.to_thread(take_tomorrow, agents, agent, key)
            with agents.entered():
                device = await backend.open(bed.name("t"))
            stack.push_async_callback(device.close)
            peer = PeerConfig(key.public, SERVER, (ipaddress.ip_network(CONTROL),), 25)
            await device.configure(InterfaceConfig(agent, 51_822, peers=(peer,)))
            agents.ip("link", "set", device.name, "up")

            await eventually(lambda: has_repeated_its_initiation(device))
            if not LONG:
                monkeypatch.setattr(control_plan, "SESSION_TIMEOUT_S", silent_s)
            timeout_s = silent_s + check_s + TIMEOUT_S
            await eventually(lambda: has_handshake(device), "the agent is accepted", timeout_s)
