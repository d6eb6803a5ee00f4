"""The server's WireGuard interfaces, whose peers follow the replicated tables."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from wgmap.net.netlink import Network
from wgmap.wg import probe
from wgmap.wg.device import Device
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.founding import server_row
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.mesh import MeshPeers
from wgmap_cluster.interfaces.setup import ensure, mesh_tunnel, open_interface, relay_key
from wgmap_cluster.state.machine import Machine

ENDPOINTS = "control-endpoints"  # in the state directory: where agents were, for after a reboot


@asynccontextmanager
async def opened(
    config: ServerConfig, machine: Machine
) -> AsyncIterator[tuple[ControlPeers | None, MeshPeers | None]]:
    """Yield what keeps the peers of each interface, once that of the mesh is there.

    Raises WgmapError.
    """
    directory, spec = config.server.state_dir, mesh_tunnel(config)
    control = mesh = None

    async with Network() as network:
        if not config.control.insecure_listen:
            opening = partial(open_interface, config.control.interface)
            control = ControlPeers(opening, machine, directory / ENDPOINTS, relay_key(config))
        if spec is not None:

            async def open_mesh() -> Device:
                return await ensure(await probe.choose(), network, spec)

            await (await open_mesh()).close()  # the log binds its port to it
            mesh = MeshPeers(spec, network, open_mesh, machine)
            mesh.plan.update({one.name: server_row(config, one) for one in config.bootstrap.server})
        yield control, mesh
