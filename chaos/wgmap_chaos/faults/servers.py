"""Faults of a map server's processes and machine: crashes, pauses, reboots and restarts."""

import asyncio
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random

from wgmap_chaos.faults import processes, victims
from wgmap_chaos.faults.fault import WIREGUARD, FaultType, against
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES, wireguard_pids
from wgmap_chaos.lab.waiting import until, until_true

UNAPPLIED_MARGIN = 20  # more entries than a log holds beyond its applied index


@asynccontextmanager
async def killed(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Kill all processes of these servers at once with SIGKILL, and start them again afterwards."""
    await processes.kill([pid for name in names for pid in lab.pids(name)])
    try:
        yield Effect(tuple(names), SERVER_ROLES, down=tuple(names))
    finally:
        await asyncio.to_thread(lab.start_servers, *names)


def one_killed(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Kill all processes of one server with SIGKILL, and start it again afterwards."""
    return killed(lab, [name])


@asynccontextmanager
async def process_killed(lab: Lab, name: str, process: str) -> AsyncIterator[Effect]:
    """Kill one process of a server; its supervisor must start a new one."""
    pid = lab.role_pid(name, process)
    assert pid is not None, f"the {process} is running"
    await processes.kill([pid])
    try:
        yield Effect((name,), (process,))
    finally:
        await lab.wait_for_restart(name, process, pid)


@asynccontextmanager
async def paused(lab: Lab, name: str, process: str | None = None) -> AsyncIterator[Effect]:
    """Pause one or all processes of a server with SIGSTOP: sockets stay open, but are not read."""
    pids = [pid for each, pid in lab.processes(name).items() if pid and process in (None, each)]
    await processes.stop(pids)
    try:
        # A running supervisor replaces a child that stops sending heartbeats.
        yield Effect((name,), (process,) if process else (), down=(name,))
    finally:
        await processes.resume(pids)


@asynccontextmanager
async def all_paused(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Pause all processes of these servers at once, as a stalled hypervisor or storage does."""
    pids = [pid for name in names for pid in lab.pids(name)]
    await processes.stop(pids)
    try:
        yield Effect(tuple(names), down=tuple(names))
    finally:
        await processes.resume(pids)


@asynccontextmanager
async def rebooted(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Switch a server's machine off, and boot it again afterwards."""
    await power_off(lab, name)
    try:
        yield Effect((name,), (*SERVER_ROLES, WIREGUARD), down=(name,))
    finally:
        await asyncio.to_thread(lab.start_servers, name)


@asynccontextmanager
async def rolled_back(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Restore a server's disk from a snapshot, so that its log lacks entries that it confirmed.

    It boots only when the others have a leader without it, as docs/operate/servers.md
    tells operators.
    """
    directory = lab.server(name).state_dir
    with tempfile.TemporaryDirectory(prefix="wgmap-snapshot-") as snapshot:
        async with paused(lab, name):
            sockets = shutil.ignore_patterns("*.sock")
            shutil.copytree(directory, snapshot, ignore=sockets, dirs_exist_ok=True)
        await wait_for_new_entries(lab, name)
        await power_off(lab, name)
        shutil.rmtree(directory)
        shutil.copytree(snapshot, directory)

    async def has_other_leader() -> bool:
        return await lab.wait_for_leader() != name

    await until(has_other_leader, f"a leader other than {name}")
    await asyncio.to_thread(lab.start_servers, name)
    yield Effect((name,), (*SERVER_ROLES, WIREGUARD))
    await wait_for_new_entries(lab, name)


@asynccontextmanager
async def restarted_in_turn(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Restart servers gracefully one after another; the last stays down during the block."""
    *others, last = names
    for name in others:
        await terminate(lab, name)
        await asyncio.to_thread(lab.start_servers, name)
    await terminate(lab, last)
    try:
        yield Effect(tuple(names), SERVER_ROLES, down=(last,))
    finally:
        await asyncio.to_thread(lab.start_servers, last)


async def power_off(lab: Lab, name: str) -> None:
    """Kill a server's processes and its WireGuard interfaces; raises LabError."""
    server = lab.server(name)
    interfaces = (server.control_interface, server.mesh_interface)
    await processes.kill([*lab.pids(name), *wireguard_pids(interfaces)])
    await lab.delete_interfaces(server.netns, interfaces)


async def terminate(lab: Lab, name: str) -> None:
    """Send SIGTERM to a server's supervisor and wait until all its processes have exited."""
    processes.send([lab.role_pid(name, "supervisor")], signal.SIGTERM)
    await until_true(lambda: not lab.pids(name), f"{name} exits on SIGTERM")


async def wait_for_new_entries(lab: Lab, name: str) -> None:
    """Wait until a server has applied log entries that did not exist before this call."""

    async def applied_index(server: str) -> int:
        view = await lab.get(server, "/v1/digest")
        return view["applied_index"] if view else 0

    target = max(await asyncio.gather(*map(applied_index, lab.server_names))) + UNAPPLIED_MARGIN

    async def has_applied() -> bool:
        return await applied_index(name) >= target

    await until(has_applied, f"{name} applies entry {target}")


def _pause_anything(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    role = rng.choice([None, "replica", "responder", "admin"])
    name = rng.choice(lab.server_names)
    return paused(lab, name, victims.process(lab, rng, name, role) if role else None)


def _against_process(
    name: str, role: str, action: Callable[[Lab, str, str], AbstractAsyncContextManager[Effect]]
) -> FaultType:
    """Return the fault that applies an action to any process of a role, on any server."""

    def inject(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
        server = rng.choice(lab.server_names)
        return action(lab, server, victims.process(lab, rng, server, role))

    return FaultType(name, "servers", inject, servers=1)


KINDS = (
    FaultType("kill a follower", "servers", against(victims.follower, one_killed)),
    FaultType("kill the leader", "servers", against(victims.leader, one_killed)),
    FaultType("kill a majority", "servers", against(victims.majority, killed)),
    FaultType("kill all servers", "servers", against(victims.all_servers, killed)),
    _against_process("kill a responder", "responder", process_killed),
    _against_process("kill a replica", "replica", process_killed),
    _against_process("kill an admin process", "admin", process_killed),
    FaultType("stop a server", "servers", against(victims.any_server, paused)),
    FaultType("stop the leader", "servers", against(victims.leader, paused)),
    FaultType("stop all servers", "servers", against(victims.all_servers, all_paused)),
    _against_process("stop a responder", "responder", paused),
    _against_process("stop a replica", "replica", paused),
    FaultType("stop a process for a minute", "servers", _pause_anything, hold_s=60.0),
    FaultType("reboot a server", "servers", against(victims.any_server, rebooted)),
    FaultType(
        "a server is put back to a snapshot",
        "servers",
        against(victims.any_server, rolled_back),
        also="mesh",
    ),
    FaultType("rolling restart", "servers", against(victims.shuffled_servers, restarted_in_turn)),
)
