"""The mesh tunnel between two servers: its setup, and its recovery from faults.

[l: lower key] ---- 20 ms ---- [h: higher key]
"""

import asyncio
import contextlib
import ipaddress
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from support.builders.wire import wire
from support.netns import Namespace, Netbed, netbed
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import IPAddress
from wgmap.net.iproute import Network
from wgmap.wg.interface import Backend, WireGuardInterface
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab.netem import Quality, RelayControl
from wgmap_cluster.interfaces import mesh as mesh_module
from wgmap_cluster.interfaces.mesh import MeshPeers
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface
from wgmap_cluster.state import rows
from wgmap_cluster.state.machine import Copy

pytestmark = pytest.mark.netns

PORT = 51821
INITIATION_BYTES = 148
# The first byte of a WireGuard message is its type, and 1 is the handshake initiation.
COUNT_INITIATIONS = f"""table inet test {{
    counter initiations {{}}
    chain output {{
        type filter hook output priority 0
        udp dport {PORT} @th,64,8 1 counter name initiations
    }}
}}"""


@dataclass
class Server:
    """A server that runs only its mesh interface."""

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
            endpoints=(rows.ServerEndpoint(str(self.underlay), 51822),),
            mesh_port=PORT,
            mesh_address=self.spec.address.packed,
            control_address=bytes(16),
        )

    async def opened(self) -> WireGuardInterface:
        with self.namespace.entered():
            return await ensure_interface(self.backend, self.network, self.spec)

    async def start(self, *table: rows.Server) -> None:
        machine = Copy()
        machine.put(1, table)
        # Open it now, because only one task at a time can enter a namespace.
        device = await self.opened()

        async def opened() -> WireGuardInterface:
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
        """Return the time of the last handshake with another server."""
        peer = self.peers and self.peers.plan.state.peers.get(other.spec.key.public)
        return peer.last_handshake if peer else None

    def initiations(self) -> int:
        """Return the number of handshake initiations that this host has sent."""
        listed = json.loads(self.namespace.run("nft", "-j", "list counter inet test initiations"))
        return int(listed["nftables"][-1]["counter"]["packets"])

    async def answers(self, other: "Server", within_s: float = TIMEOUT_S) -> bool:
        """Ping the other server through the tunnel until it answers; False on timeout."""
        script = f"until ping -c1 -W1 {other.spec.address}; do sleep 0.05; done"
        process = await asyncio.create_subprocess_exec(
            "ip",
            "netns",
            "exec",
            self.namespace.name,
            "timeout",
            str(within_s),
            "sh",
            "-c",
            script,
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


@contextlib.asynccontextmanager
async def server(
    bed: Netbed, backend: Backend, number: int, key: PrivateKey
) -> AsyncIterator[Server]:
    label = "lh"[number - 1]
    namespace = bed.namespace(label)
    namespace.run("nft", COUNT_INITIATIONS)
    address = ipaddress.ip_address(f"fd77:6d65::{number}")
    spec = TunnelSpec(bed.name(f"{label}m"), key, PORT, address)
    underlay = ipaddress.ip_address(f"192.0.2.{number}")
    async with contextlib.AsyncExitStack() as stack:
        with namespace.entered():
            network = await stack.enter_async_context(Network())
        node = Server(label, namespace, spec, underlay, network, backend)
        yield node
        await node.stop()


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


async def test_only_the_server_with_the_lower_key_initiates_the_handshake(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two initiations that cross destroy each other, which costs 5 s."""
    # The higher key would initiate after this timeout.
    monkeypatch.setattr(mesh_module, "HANDSHAKE_TIMEOUT_S", 3600.0)
    monkeypatch.setattr(mesh_module, "MAX_HANDSHAKE_TIMEOUT_S", 3600.0)
    await mesh.high.start(*mesh.table)
    # Raft sends at once, and its packets must not start a handshake.
    assert not await mesh.high.answers(mesh.low, 0.5)
    pinging = asyncio.create_task(mesh.high.answers(mesh.low))
    await mesh.low.start(*mesh.table)
    await eventually(mesh.is_established)
    assert await pinging
    assert mesh.low.initiations() >= 1
    assert mesh.high.initiations() == 0


async def test_an_unanswered_initiation_is_repeated_by_a_reset(mesh: Mesh) -> None:
    """WireGuard's own retry would take 5 s, and would keep the peer's byte counters."""
    await mesh.low.start(*mesh.table)
    device = await mesh.low.opened()

    async def was_reset() -> bool:
        sent = mesh.low.initiations()
        peer = (await device.read()).peers.get(mesh.high.spec.key.public)
        return peer is not None and 0 < peer.tx_bytes < sent * INITIATION_BYTES

    await eventually(was_reset)
    await device.close()
    await mesh.high.start(*mesh.table)
    assert await mesh.low.answers(mesh.high)


@pytest.mark.guarantee
async def test_a_restarted_daemon_adopts_the_tunnel_as_it_is(mesh: Mesh) -> None:
    for node in (mesh.low, mesh.high):
        await node.start(*mesh.table)
    await eventually(mesh.is_established)
    before = mesh.low.handshake(mesh.high)
    await mesh.low.stop()
    assert await mesh.high.answers(mesh.low), "the tunnel outlives the daemon"
    await mesh.low.start(*mesh.table)
    await eventually(mesh.is_established)
    assert mesh.low.handshake(mesh.high) == before


@pytest.mark.parametrize("which", ["low", "high"])
async def test_a_rebooted_server_starts_the_handshake_itself(mesh: Mesh, which: str) -> None:
    for node in (mesh.low, mesh.high):
        await node.start(*mesh.table)
    await eventually(mesh.is_established)
    rebooted, other = (mesh.low, mesh.high) if which == "low" else (mesh.high, mesh.low)
    await rebooted.reboot()
    before = rebooted.initiations()
    await rebooted.start(*mesh.table)
    # The other server still trusts the old session, so it would not initiate.
    await eventually(lambda: rebooted.initiations() > before)
    assert await other.answers(rebooted)


@pytest.mark.guarantee
async def test_a_server_whose_address_changes_keeps_sending(mesh: Mesh) -> None:
    """wireguard-go alone would keep sending from the address that is gone, for 15 s."""
    for node in (mesh.low, mesh.high):
        await node.start(*mesh.table)
    await eventually(mesh.is_established)
    assert await mesh.low.answers(mesh.high)
    port = mesh.low.namespace.run("ip", "-o", "-4", "route", "get", "192.0.2.2").split("dev ")[1]
    port = port.split()[0]
    before = mesh.low.initiations()
    mesh.low.namespace.run("ip", "address", "add", "192.0.2.77/24", "dev", port)
    mesh.low.namespace.run("ip", "address", "delete", "192.0.2.1/24", "dev", port)
    assert await mesh.low.answers(mesh.high)
    assert mesh.low.initiations() == before, "the session continues"


async def test_mesh_configuration_that_other_programs_remove_is_restored(mesh: Mesh) -> None:
    for node in (mesh.low, mesh.high):
        await node.start(*mesh.table)
    await eventually(mesh.is_established)
    name = mesh.low.spec.interface
    for taken in (("address", "flush"), ("route", "flush"), ("link", "set", "down")):
        mesh.low.namespace.ip("-6", *taken, "dev", name)
        assert await mesh.low.answers(mesh.high), taken


async def test_a_server_removed_from_the_server_table_loses_its_mesh_tunnel(mesh: Mesh) -> None:
    for node in (mesh.low, mesh.high):
        await node.start(*mesh.table)
    await eventually(mesh.is_established)
    await mesh.low.stop()
    await mesh.low.start(mesh.low.row)
    assert mesh.low.peers is not None
    plan = mesh.low.peers.plan
    await eventually(lambda: bool(plan.state.name) and not plan.state.peers)
    assert not await mesh.high.answers(mesh.low, 1)
    assert await mesh.low.network.routes(mesh.low.spec.interface) == []
