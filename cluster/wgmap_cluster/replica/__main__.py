"""The replica process, which the supervisor starts: ``python -m wgmap_cluster.replica``.

The exit code is 0 after SIGTERM, 2 for an invalid configuration, 74 for a failure of the log that a
restart cannot repair, and 1 for other errors, such as a full disk. An error prints one line.
"""

import argparse
import asyncio
import contextlib
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from wgmap.config import load
from wgmap.daemon import log
from wgmap.daemon.signals import on_shutdown_signal
from wgmap.errors import ConfigError, ExitCode, WgmapError, first_error
from wgmap.net.iproute import Network
from wgmap.wg import probe
from wgmap.wg.interface import WireGuardInterface
from wgmap_cluster.config import EtcdSection, ServerConfig
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.interfaces.mesh import MeshPeers
from wgmap_cluster.interfaces.setup import (
    TunnelSpec,
    ensure_interface,
    mesh_tunnel,
    open_interface,
    relay_key,
)
from wgmap_cluster.log import etcd
from wgmap_cluster.log.interface import LogError, ReplicatedLog, TemporaryError
from wgmap_cluster.log.raft import directory as log_directory
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.membership import membership_file
from wgmap_cluster.membership.membership_file import SavedMembership
from wgmap_cluster.replica import newcomers, removal
from wgmap_cluster.replica.members import Roster, keep_file, member_of
from wgmap_cluster.replica.replica import Part, Replica
from wgmap_cluster.runtime import watchdog
from wgmap_cluster.state.machine import Machine, SnapshotError

# This file in the state directory keeps the agents' last endpoints across a reboot.
ENDPOINTS_FILE = "control-endpoints"
EXPECTED_ERRORS = (LogError, SnapshotError, WgmapError)


class WatchedMachine(Machine):
    """A state machine that reports its progress to the supervisor while it loads a snapshot."""

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        """Like ``Machine.load``."""
        return super().load(watchdog.report_loading(chunks))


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
    except* EXPECTED_ERRORS as group:
        errors.append(first_error(group))
    if not errors:
        return ExitCode.OK
    error = errors[0]
    sys.stderr.write(f"wgmap-replica: {error}\n")
    if isinstance(error, WgmapError):
        return error.exit_code
    return ExitCode.FAILED if isinstance(error, TemporaryError) else ExitCode.LOG_FAILED


async def _run(config: ServerConfig, errors: list[Exception]) -> None:
    """Run the replica until cancelled. A fatal log error is added to ``errors``, and stops it."""
    task = asyncio.current_task()
    assert task is not None, "runs in a task"

    def on_fatal(error: LogError) -> None:
        errors.append(error)
        task.cancel()

    machine = WatchedMachine()
    directory = config.server.state_dir
    with on_shutdown_signal(task.cancel):
        saved, own = membership_file.load(config)
        engine: ReplicatedLog
        if config.etcd:
            roster = Roster(machine, saved, own)
            engine = _open_etcd(config.etcd, directory, roster, machine, on_fatal)
            voters = None
        else:
            voters = open_log(config, saved, machine, on_fatal)
            engine = voters
        spec = mesh_tunnel(config)
        async with Network() as network:
            control = None
            if not config.control.insecure_listen:
                opening = partial(open_interface, config.control.interface)
                tls_directory = directory if config.control.tls_port else None
                control = ControlPeers(
                    opening, machine, directory / ENDPOINTS_FILE, relay_key(config), tls_directory
                )
            mesh = await _open_mesh(config, saved, spec, network, machine) if spec else None
            replica = Replica(config, machine, engine, voters, control, mesh.plan if mesh else None)
            saving = partial(keep_file, machine, directory, saved, own)
            parts: list[Part] = [saving, watchdog.heartbeat]
            if mesh and voters:
                parts.append(mesh.run)
                parts.append(
                    partial(newcomers.bridge, own.name, voters, engine.status, replica.note)
                )
                parts.append(partial(removal.watch, machine, own, engine.status, voters.on_removed))
            await replica.run(*parts)


async def _open_mesh(
    config: ServerConfig,
    saved: SavedMembership,
    spec: TunnelSpec,
    network: Network,
    machine: Machine,
) -> MeshPeers:
    """Create the mesh interface and return the manager of its peers. Raises WgmapError."""

    async def open_wireguard() -> WireGuardInterface:
        return await ensure_interface(await probe.choose(), network, spec)

    # The interface must exist before the log binds its port to it.
    wireguard = await open_wireguard()
    await wireguard.close()
    mesh = MeshPeers(spec, network, open_wireguard, machine, config.mesh.peers)
    mesh.plan.update({server.name: server for server in saved.servers}, saved.index)
    return mesh


def _open_etcd(
    settings: EtcdSection,
    directory: Path,
    roster: Roster,
    machine: Machine,
    on_fatal: Callable[[LogError], None],
) -> ReplicatedLog:
    """Create the log on etcd without starting it. Raises ConfigError."""
    etcd.check_usable(settings)
    from wgmap_cluster.log.etcd.log import EtcdLog  # noqa: PLC0415  # gRPC is optional.

    return EtcdLog(roster, settings, directory, machine, on_fatal=on_fatal)


def open_log(
    config: ServerConfig,
    saved: SavedMembership,
    machine: Machine,
    on_fatal: Callable[[LogError], None],
) -> RaftLog:
    """Create the Raft log without starting it. ``on_fatal`` is called once if the log fails.

    Raises ConfigError if there is neither a log nor another server from which to receive it.
    """
    directory = config.server.state_dir
    if len(saved.servers) == 1 and not log_directory.exists(directory):
        raise ConfigError(
            f"{directory} has no log, and there is no other server that has a copy; run"
            " `wgmap-server init`, or `wgmap-server restore` if you have a backup"
        )
    is_alone = config.control.insecure_listen is not None
    return RaftLog(
        config.server.name,
        [member_of(server, config.mesh.raft_port) for server in saved.servers],
        directory,
        machine,
        bind_device=None if is_alone else config.mesh.interface,
        settings=Settings(
            election_floor_s=config.mesh.election_timeout_s,
            snapshot_entries=config.mesh.snapshot_entries,
            retain_entries=config.mesh.snapshot_entries // 10,
        ),
        cluster_id=lambda: saved.cluster_id,
        on_fatal=on_fatal,
        alone=is_alone,
    )


if __name__ == "__main__":
    sys.exit(main())
