"""Two servers' mesh tunnel at 20 ms one-way delay, whoever comes first, and after losses.

[l: lower key] ---- 20 ms ---- [h: higher key]
"""

import asyncio
import contextlib
import ipaddress
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from support.builders.wire import wire
from support.netns import TIME_SCALE, Namespace, Netbed, netbed
from support.waiting import eventually
from wgmap.addresses import IPAddress
from wgmap.net.iproute import Network
from wgmap.wg.device import Backend, Device, DeviceConfig
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab.netem import Quality, RelayControl
from wgmap_cluster.interfaces.mesh import MeshPeers, peer_config
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface
from wgmap_cluster.state import rows
from wgmap_cluster.state.machine import Copy

pytestmark = pytest.mark.netns

PORT = 51821
# Half a second for a loaded machine; two crossing initiations would take 5 s.
PROMPT_S = 2.0 * TIME_SCALE


@dataclass
class Server:
    """A server that has nothing but its mesh."""

    name: str
    namespace: Namespace
    spec: TunnelSpec
    underlay: IPAddress
    network: Network
    backend: Backend
    peers: MeshPeers | None = None
    task: asyncio.Task[None] | None = None

    @property
    def row(self) -> rows.Server:
        return rows.Server(
            name=self.name,
            mesh_key=bytes(self.spec.key.public),
            control_key=bytes(32),
            underlay=self.underlay.packed,
            control_port=51822,
            mesh_port=PORT,
            mesh_address=self.spec.address.packed,
            control_address=bytes(16),
        )

    async def opened(self) -> Device:
        with self.namespace.entered():
            return await ensure_interface(self.backend, self.network, self.spec)

    async def start(self, *table: rows.Server) -> None:
        machine = Copy()
        machine.put(1, table)
        device = await self.opened()  # now: one task at a time can be in a namespace

        async def opened() -> Device:
            return device

        with self.namespace.entered():
            self.peers = MeshPeers(self.spec, self.network, opened, machine)
        self.task = asyncio.create_task(self.peers.run())

    async def stop(self) -> None:
        """Stop the daemon; the tunnel stays."""
        if self.task is not None:
            self.task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self.task
        self.task = self.peers = None

    async def reboot(self) -> None:
        await self.stop()
        with self.namespace.entered():
            await self.backend.remove(self.spec.interface)

    def handshake(self, other: "Server") -> float | None:
        """Return when the last one with another server was."""
        found = self.peers and self.peers.plan.state.peers.get(other.spec.key.public)
        return found.last_handshake if found else None

    async def answers(self, other: "Server", within_s: float) -> bool:
        """Ping the other through the tunnel until it answers."""
        script = f"until ping -c1 -W1 {other.spec.address}; do sleep 0.05; done"
        process = await asyncio.create_subprocess_exec(
            *("ip", "netns", "exec", self.namespace.name, "timeout", str(within_s)),
            *("sh", "-c", script),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        return await process.wait() == 0


@dataclass
class Mesh:
    low: Server
    high: Server
    relay: RelayControl

    @property
    def table(self) -> tuple[rows.Server, ...]:
        return self.low.row, self.high.row

    def is_established(self) -> bool:
        return bool(self.low.handshake(self.high) and self.high.handshake(self.low))


async def within(seconds: float, condition: Callable[[], bool]) -> float:
    loop = asyncio.get_running_loop()
    began = loop.time()
    await eventually(condition, timeout_s=seconds * TIME_SCALE)
    return loop.time() - began


@contextlib.asynccontextmanager
async def server(
    bed: Netbed, backend: Backend, number: int, key: PrivateKey
) -> AsyncIterator[Server]:
    label = "lh"[number - 1]
    namespace = bed.namespace(label)
    address = ipaddress.ip_address(f"fd77:6d65::{number}")
    spec = TunnelSpec(bed.name(f"{label}m"), key, PORT, address)
    underlay = ipaddress.ip_address(f"192.0.2.{number}")
    async with contextlib.AsyncExitStack() as stack:
        with namespace.entered():
            network = await stack.enter_async_context(Network())
        made = Server(label, namespace, spec, underlay, network, backend)
        yield made
        await made.stop()


@pytest_asyncio.fixture
async def mesh(tmp_path: Path, backend: Backend) -> AsyncIterator[Mesh]:
    keys = sorted((PrivateKey.generate(), PrivateKey.generate()), key=lambda key: key.public)
    with netbed("wg") as bed:
        async with (
            server(bed, backend, 1, keys[0]) as low,
            server(bed, backend, 2, keys[1]) as high,
        ):
            spaces = low.namespace, high.namespace
            addresses = ["192.0.2.1/24"], ["192.0.2.2/24"]
            with wire(bed, spaces, addresses, Quality(delay_ms=20), tmp_path) as relay:
                yield Mesh(low, high, relay)


@pytest.mark.parametrize("first", ["low", "high", "both"])
async def test_it_is_up_promptly_whoever_comes_first(mesh: Mesh, first: str) -> None:
    order = [mesh.low, mesh.high] if first != "high" else [mesh.high, mesh.low]
    await order[0].start(*mesh.table)
    if first != "both":
        await asyncio.sleep(0.3)
    # Raft knocks at once, from both sides: its packets must not make initiations cross.
    knocks = [
        asyncio.create_task(one.answers(other, 10))
        for one, other in ((mesh.low, mesh.high), (mesh.high, mesh.low))
    ]
    await order[1].start(*mesh.table)
    took = await within(8, mesh.is_established)
    assert took < PROMPT_S
    assert await asyncio.gather(*knocks) == [True, True]


async def test_a_restarted_daemon_adopts_the_tunnel_as_it_is(mesh: Mesh) -> None:
    for one in (mesh.low, mesh.high):
        await one.start(*mesh.table)
    await within(8, mesh.is_established)
    before = mesh.low.handshake(mesh.high)
    await mesh.low.stop()
    assert await mesh.high.answers(mesh.low, 2), "the tunnel outlives the daemon"
    await mesh.low.start(*mesh.table)
    await within(2, mesh.is_established)
    assert mesh.low.handshake(mesh.high) == before


@pytest.mark.parametrize("which", ["low", "high"])
async def test_a_rebooted_server_is_back_promptly(mesh: Mesh, which: str) -> None:
    for one in (mesh.low, mesh.high):
        await one.start(*mesh.table)
    await within(8, mesh.is_established)
    rebooted, other = (mesh.low, mesh.high) if which == "low" else (mesh.high, mesh.low)
    await rebooted.reboot()
    await rebooted.start(*mesh.table)
    began = asyncio.get_running_loop().time()
    assert await other.answers(rebooted, 8)
    assert asyncio.get_running_loop().time() - began < PROMPT_S + 1


async def test_crossed_initiations_are_repeated_by_the_lower_key(mesh: Mesh) -> None:
    """Both are made to initiate at once; without a reset this takes 5 s or 10."""
    devices = [await mesh.low.opened(), await mesh.high.opened()]
    to_low, to_high = peer_config(mesh.low.row), peer_config(mesh.high.row)
    for device, peer in zip(devices, (to_high, to_low), strict=True):
        await device.configure(DeviceConfig(peers=(peer,)))
    for one in (mesh.low, mesh.high):
        await one.start(*mesh.table)
    assert await within(10, mesh.is_established) < 4
    assert await mesh.low.answers(mesh.high, 2)
    for device in devices:
        await device.close()


async def test_a_server_whose_address_changes_keeps_sending(mesh: Mesh) -> None:
    """wireguard-go alone would keep sending from the address that is gone, for 15 s."""
    for one in (mesh.low, mesh.high):
        await one.start(*mesh.table)
    await within(8, mesh.is_established)
    assert await mesh.low.answers(mesh.high, 5)
    port = mesh.low.namespace.run("ip", "-o", "-4", "route", "get", "192.0.2.2").split("dev ")[1]
    port = port.split()[0]
    mesh.low.namespace.run("ip", "address", "add", "192.0.2.77/24", "dev", port)
    mesh.low.namespace.run("ip", "address", "delete", "192.0.2.1/24", "dev", port)
    assert await mesh.low.answers(mesh.high, 5)


async def test_what_other_programs_take_away_is_there_again(mesh: Mesh) -> None:
    for one in (mesh.low, mesh.high):
        await one.start(*mesh.table)
    await within(8, mesh.is_established)
    name = mesh.low.spec.interface
    for taken in (("address", "flush"), ("route", "flush"), ("link", "set", "down")):
        mesh.low.namespace.ip("-6", *taken, "dev", name)
        assert await mesh.low.answers(mesh.high, 5), taken


async def test_a_server_that_leaves_the_table_is_cut_off(mesh: Mesh) -> None:
    for one in (mesh.low, mesh.high):
        await one.start(*mesh.table)
    await within(8, mesh.is_established)
    await mesh.low.stop()
    await mesh.low.start(mesh.low.row)
    assert mesh.low.peers is not None
    plan = mesh.low.peers.plan
    await within(4, lambda: bool(plan.state.name) and not plan.state.peers)
    assert not await mesh.high.answers(mesh.low, 1)
    assert await mesh.low.network.routes(mesh.low.spec.interface) == []
