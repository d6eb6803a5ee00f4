"""``python -m wgmap_cluster.replica --config FILE``; started by the supervisor.

Ends with 0 after SIGTERM, 2 for a configuration that is wrong, 74 where the log or its disk failed
and another start would not help, 1 otherwise (a full disk); always with one line that says why.
"""

import argparse
import asyncio
import contextlib
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from wgmap.addresses import Endpoint
from wgmap.config import load
from wgmap.daemon import log
from wgmap.daemon.signals import on_shutdown_signal
from wgmap.errors import ExitCode, WgmapError, first_error
from wgmap.net.iproute import Network
from wgmap.wg import probe
from wgmap.wg.device import Device
from wgmap_cluster import watchdog
from wgmap_cluster.bootstrap import server_row
from wgmap_cluster.config import RAFT_PORT, ServerConfig
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.mesh import MeshPeers
from wgmap_cluster.interfaces.setup import (
    TunnelSpec,
    ensure_interface,
    mesh_tunnel,
    open_interface,
    relay_key,
)
from wgmap_cluster.log.interface import LogError, Member, TemporaryError
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.replica.identity import ClusterIdentity
from wgmap_cluster.replica.replica import Replica
from wgmap_cluster.state.machine import Machine, SnapshotError

ENDPOINTS = "control-endpoints"  # in the state directory: where agents were, for after a reboot
Expected = (LogError, SnapshotError, WgmapError)


def main() -> int:
    """Run a replica until SIGTERM or SIGINT."""
    parser = argparse.ArgumentParser(prog="wgmap-replica", description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    options = parser.parse_args()
    log.setup("wgmap-replica")
    errors: list[Exception] = []
    try:
        with contextlib.suppress(asyncio.CancelledError):
            asyncio.run(_run(load(options.config, ServerConfig), errors))
    except* Expected as group:
        errors.append(first_error(group))
    if not errors:
        return ExitCode.OK
    error = errors[0]
    sys.stderr.write(f"wgmap-replica: {error}\n")
    if isinstance(error, WgmapError):
        return error.exit_code
    return ExitCode.FAILED if isinstance(error, TemporaryError) else ExitCode.LOG_FAILED


async def _run(config: ServerConfig, errors: list[Exception]) -> None:
    """Run until cancelled; the first error is why the log failed, for others follow from it."""
    task = asyncio.current_task()
    assert task is not None, "runs in a task"

    def on_fatal(error: LogError) -> None:
        errors.append(error)
        task.cancel()

    machine, directory = Machine(), config.server.state_dir
    with on_shutdown_signal(task.cancel):
        spec = mesh_tunnel(config)
        async with Network() as network:
            control = None
            if not config.control.insecure_listen:
                opening = partial(open_interface, config.control.interface)
                control = ControlPeers(opening, machine, directory / ENDPOINTS, relay_key(config))
            mesh = await _open_mesh(config, spec, network, machine) if spec else None
            identity = ClusterIdentity(machine, directory)
            raft = open_log(config, machine, identity, on_fatal)
            replica = Replica(
                config, machine, raft, control, mesh.plan.moved_servers if mesh else tuple
            )
            await replica.run(identity.run, watchdog.heartbeat, *([mesh.run] if mesh else []))


async def _open_mesh(
    config: ServerConfig, spec: TunnelSpec, network: Network, machine: Machine
) -> MeshPeers:
    """Return what keeps the peers of the mesh, once its interface is there; raises WgmapError."""

    async def open_device() -> Device:
        return await ensure_interface(await probe.choose(), network, spec)

    await (await open_device()).close()  # the log binds its port to it
    mesh = MeshPeers(spec, network, open_device, machine)
    mesh.plan.update({one.name: server_row(config, one) for one in config.bootstrap.server})
    return mesh


def open_log(
    config: ServerConfig,
    machine: Machine,
    identity: Callable[[], bytes],
    on_fatal: Callable[[LogError], None],
) -> RaftLog:
    """Return the log, not started.

    ``identity`` gives the id of its cluster; ``on_fatal`` is called once when it fails.
    """
    directory, name, mesh = config.server.state_dir, config.server.name, config.mesh
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    members = [Member(name, f"127.0.0.1:{RAFT_PORT}")]  # without a mesh: nobody listens or dials
    if mesh is not None:
        members = [
            Member(server.name, str(Endpoint(server.mesh_address, mesh.raft_port)))
            for server in config.bootstrap.server
        ]
    return RaftLog(
        name,
        members,
        directory,
        machine,
        bind_device=mesh.interface if mesh else None,
        cluster_id=identity,
        on_fatal=on_fatal,
        alone=mesh is None,
    )


if __name__ == "__main__":
    sys.exit(main())
