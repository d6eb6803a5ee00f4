"""A rebooted or moved server restores its control tunnels by itself, on real WireGuard.

[s: server] ---- 192.0.2.0/24 ---- [a: every agent, a WireGuard device each]

With ``WGMAP_LONG=1`` there are a hundred agents instead of twenty.
"""

import asyncio
import contextlib
import ipaddress
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.netns import Namespace, Netbed, netbed
from support.signals import kill_remaining
from support.waiting import TIMEOUT_S, eventually, wait_until
from wgmap.addresses import Endpoint, control_address
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.net.iproute import Network
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig, WireGuardInterface
from wgmap.wg.kernel import KernelBackend
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab.inotify import raised_inotify_limit
from wgmap_cluster.interfaces import control, control_plan
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface
from wgmap_cluster.state.machine import Copy
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer

pytestmark = pytest.mark.netns

LONG = bool(os.environ.get("WGMAP_LONG"))
AGENTS = 100 if LONG else 20
CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
OWN = ipaddress.IPv6Address("fd77:676d:6170::1")
SERVER = Endpoint(ipaddress.ip_address("192.0.2.1"), 51822)
MOVED = Endpoint(ipaddress.ip_address("192.0.2.2"), 51822)


class Machines:
    """The server's machine, which can be rebooted, and the agents' devices."""

    def __init__(self, bed: Netbed, backend: Backend) -> None:
        self.bed = bed
        self.backend = backend
        self.server = bed.namespace("s")
        self.agents = bed.namespace("a")
        underlay = ([f"{SERVER.address}/24"], ["192.0.2.11/24"])
        self.port, _ = bed.veth(self.server, self.agents, *underlay)
        self.key = PrivateKey.generate()
        self.spec = TunnelSpec(bed.name("c"), self.key, SERVER.port, OWN, CONTROL)
        self.keys = [PrivateKey.generate() for _ in range(AGENTS)]
        self.devices: list[WireGuardInterface] = []

    async def start_agents(self, stack: contextlib.AsyncExitStack) -> None:
        """Make the agents' devices; their keepalive starts the first handshakes."""
        for number, key in enumerate(self.keys):
            with self.agents.entered():
                device = await self.backend.open(self.bed.name(f"t{number}"))
            stack.push_async_callback(device.close)
            self.devices.append(device)
            peer = PeerConfig(self.key.public, SERVER, (ipaddress.ip_network(CONTROL),), 25)
            await device.configure(InterfaceConfig(key, 52_000 + number, peers=(peer,)))
            self.agents.ip("link", "set", device.name, "up")

    async def silence_agents(self) -> None:
        """Turn the keepalives off, so that no agent starts a handshake."""
        for device in self.devices:
            quiet = PeerConfig(self.key.public, keepalive_s=0, update_only=True)
            await device.configure(InterfaceConfig(peers=(quiet,)))

    @contextlib.asynccontextmanager
    async def running(self, saved: Path) -> AsyncIterator[ControlPeers]:
        """Run the server's control interface, with all agents enrolled."""
        machine = Copy()
        for number, key in enumerate(self.keys, 1):
            at = control_address(CONTROL, key.public).packed
            machine.put(
                number,
                (
                    Peer(
                        PeerNumber(number),
                        f"a{number}",
                        bytes(key.public),
                        at,
                        DEFAULT_TENANT,
                        PeerSpec(),
                    ),
                ),
            )
        with self.server.entered():
            network = Network()
            await network.__aenter__()
            device = await ensure_interface(self.backend, network, self.spec)

        async def opened() -> WireGuardInterface:
            return device

        peers = ControlPeers(opened, machine, saved)
        task = asyncio.create_task(peers.run())
        try:
            yield peers
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            await network.__aexit__(None, None, None)

    def reboot(self) -> None:
        """Kill all processes on the server's machine, which removes its interface."""
        kill_remaining(self.server.pids())
        if isinstance(self.backend, KernelBackend):  # A kernel interface has no process.
            self.server.ip("link", "delete", self.spec.interface)
        wait_until(lambda: not _has(self.server, self.spec.interface), "the interface is gone")

    def move(self) -> None:
        """Give the server's machine another underlay address, which no agent knows."""
        self.server.ip("addr", "add", f"{MOVED.address}/24", "dev", self.port)
        self.server.ip("addr", "del", f"{SERVER.address}/24", "dev", self.port)

    async def asked_at(self) -> set[Endpoint | None]:
        """Return the server's endpoints on the agents' devices."""
        states = [await device.read() for device in self.devices]
        return {state.peers[self.key.public].endpoint for state in states}


def _has(namespace: Namespace, interface: str) -> bool:
    return interface in namespace.ip("-o", "link", "show")


def _lines(path: Path) -> int:
    return len(path.read_text().splitlines()) if path.exists() else 0


async def _all_reached(peers: ControlPeers) -> None:
    async def is_complete() -> bool:
        return await peers.count_reachable() == AGENTS

    await eventually(is_complete, "the server reaches all agents")


async def test_a_rebooted_server_reaches_silent_agents_by_itself(
    backend: Backend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agents connect after the last full sync, so the server saves them only as it stops."""
    monkeypatch.setattr(control, "LAST_SAVE_S", TIMEOUT_S)  # for a busy machine
    saved = tmp_path / "control-endpoints"
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(raised_inotify_limit(AGENTS))
        bed = stack.enter_context(netbed("rb"))
        machines = Machines(bed, backend)
        async with machines.running(saved) as peers:
            await machines.start_agents(stack)
            await _all_reached(peers)
            await machines.silence_agents()
        await eventually(lambda: _lines(saved) >= AGENTS, "all endpoints are saved")
        machines.reboot()
        async with machines.running(saved) as peers:
            # The agents are silent, so the server must have started these handshakes.
            await _all_reached(peers)


async def test_a_rebooted_server_without_saved_endpoints_cannot_reach_silent_agents(
    backend: Backend, tmp_path: Path
) -> None:
    """The control for the previous test: the agents start no handshake themselves."""
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(raised_inotify_limit(AGENTS))
        bed = stack.enter_context(netbed("rb"))
        machines = Machines(bed, backend)
        async with machines.running(tmp_path / "one") as peers:
            await machines.start_agents(stack)
            await _all_reached(peers)
            await machines.silence_agents()
        machines.reboot()
        async with machines.running(tmp_path / "another") as peers:
            await asyncio.sleep(2.0)  # No handshake may happen in this window.
            assert await peers.count_reachable() == 0


async def test_a_server_that_moved_reaches_its_agents_by_itself(
    backend: Backend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They keep sending to its old address; no other server is there to announce the new one."""
    monkeypatch.setattr(control, "FULL_SYNC_INTERVAL_S", 0.5)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(raised_inotify_limit(AGENTS))
        bed = stack.enter_context(netbed("rb"))
        machines = Machines(bed, backend)
        async with machines.running(tmp_path / "control-endpoints") as peers:
            await machines.start_agents(stack)
            await _all_reached(peers)
            machines.move()
            monkeypatch.setattr(control_plan, "SESSION_TIMEOUT_S", 1.0)

            async def all_followed() -> bool:
                return await machines.asked_at() == {MOVED}

            await eventually(all_followed)
