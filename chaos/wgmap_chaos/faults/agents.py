"""Faults of agents: moves, crashes, reboots, and damaged disks, clocks and identities."""

import asyncio
import json
import os
import resource
import shutil
import socket
import tempfile
import tomllib
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from random import Random

import tomli_w

from wgmap.errors import WgmapError
from wgmap.lisp.records import DEFAULT_PORT
from wgmap_agent.config import load
from wgmap_agent.core.settings import Settings
from wgmap_agent.daemon.service import CLOCK_S
from wgmap_agent.host.control_client import request
from wgmap_agent.host.store import DATA_KEY, NEXT_KEY, STATE
from wgmap_agent.paths import IDENTITY
from wgmap_chaos.faults import cuts, processes, victims, wallclock
from wgmap_chaos.faults.fault import WIREGUARD, FaultType, against
from wgmap_chaos.faults.servers import killed
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.observation import AGENT_ROLES, wireguard_pids
from wgmap_chaos.lab.waiting import until, until_true

# If a clone cannot reach the original, the original notices at its next renewal.
RENEWAL_TIMEOUT_S = Settings().renew_s + 60
LAN = IPv4Network("10.66.63.0/24")  # in the overlay, between the agents and the hostile peers
YEAR_S = 365 * 86_400.0


@asynccontextmanager
async def move(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Change an agent's underlay addresses, as when its host roams."""
    await lab.movers[name].move()
    yield Effect((name,), data=True)


@asynccontextmanager
async def double_jump(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Change the underlay addresses of several agents at the same moment."""
    await asyncio.gather(*(lab.movers[name].move() for name in names))
    yield Effect(tuple(names), data=True)


@asynccontextmanager
async def rotate_key(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Rotate an agent's data key, and wait until the agent uses the new one."""
    agent = lab.agent(name)
    await asyncio.to_thread(request, agent.socket, {"op": "rotate"})
    await until_true(lambda: not (agent.state_dir / NEXT_KEY).exists(), f"{name} uses its new key")
    yield Effect((name,), data=True)


@asynccontextmanager
async def kill_agent(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Kill an agent's daemon; its tunnels stay up."""
    await _kill(lab.agent(name))
    try:
        yield Effect((name,), AGENT_ROLES, down=(name,))
    finally:
        await asyncio.to_thread(lab.start_agents, name)
        await lab.wait_until_registered(name)


@asynccontextmanager
async def reboot_agent(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Reboot an agent's machine, which loses the daemon, the tunnels and the TUN interface."""
    await _power_off(lab, name)
    try:
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True, down=(name,))
    finally:
        await asyncio.to_thread(lab.start_agents, name)
        await lab.wait_until_registered(name)


@asynccontextmanager
async def reboot_agent_alone(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Reboot an agent while all servers are down, so that it must start from its cache."""
    async with killed(lab, lab.server_names) as servers:
        await _power_off(lab, name)
        await asyncio.to_thread(lab.start_agents, name)
        roles = (*servers.roles, *AGENT_ROLES, WIREGUARD)
        yield Effect((*servers.targets, name), roles, data=True, down=servers.down)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def reboot_without_port(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Reboot an agent's machine, and let another program bind the data port first."""
    await _power_off(lab, name)
    with socket_in(lab.netns(name), socket.AF_INET) as other:
        other.bind(("", DEFAULT_PORT))
        await asyncio.to_thread(lab.start_agents, name)
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True, down=(name,))
    await lab.wait_until_registered(name)


@asynccontextmanager
async def lose_power(lab: Lab, name: str, files: Sequence[str]) -> AsyncIterator[Effect]:
    """Cut an agent's power while it writes these files, so that they are empty afterwards."""
    await _power_off(lab, name)
    for file in files:
        _write(lab.agent(name).state_dir / file, b"")
    # Without its state, the agent knows only the server keys in its identity. At most one of
    # those is still valid here, and that server may be replaced next.
    if len(lab.new_keys) >= len(lab.server_names) - 1:
        _update_server_keys(lab, lab.agent(name))
    await asyncio.to_thread(lab.start_agents, name)
    yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def restore(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Roll an agent's disk back to a snapshot that is older than its last registration."""
    agent = lab.agent(name)
    await _kill(agent)
    snapshot = {path: path.read_bytes() for path in agent.state_dir.iterdir()}
    await asyncio.to_thread(lab.start_agents, name)
    await lab.wait_until_registered(name)
    await _power_off(lab, name)
    for path, content in snapshot.items():
        _write(path, content)
    await asyncio.to_thread(lab.start_agents, name)
    yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True, rewinds_disk=True)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def reinstall(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Give an agent a disk with only its identity and new keys, and enrol its new control key."""
    agent = lab.agent(name)
    await _power_off(lab, agent.name)
    for file in agent.state_dir.iterdir():
        if file.name != IDENTITY:
            file.unlink()
    argv = [shell.program("wgmap-agent"), "keygen", "--dir", str(agent.state_dir), "--json"]
    key = json.loads(await asyncio.to_thread(shell.run, argv))["control_key"]
    await lab.change("PATCH", f"/v1/peers/{agent.name}", {"control_key": key})
    _update_server_keys(lab, agent)
    await asyncio.to_thread(lab.start_agents, agent.name)
    yield Effect((agent.name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await lab.wait_until_registered(agent.name)


def _update_server_keys(lab: Lab, agent: AgentEntry) -> None:
    """Write the keys of replaced servers into an agent's identity, as an operator does."""
    path = agent.state_dir / IDENTITY
    document = tomllib.loads(path.read_text())
    for server in document["server"]:
        server["control_key"] = lab.new_keys.get(server["name"], server["control_key"])
    path.write_text(tomli_w.dumps(document))


@asynccontextmanager
async def route_own_network(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Let one agent announce another agent's local LAN, and verify that this hijacks no route.

    The first agent has the LAN in ``underlay.local_networks``, and the second announces it.
    """
    host, router = map(lab.agent, names)
    ip = ["ip", "-n", host.netns]
    host_config = host.config.read_text()
    host_document = tomllib.loads(host_config)
    host_document.setdefault("underlay", {})["local_networks"] = [str(LAN)]
    config = router.config.read_text()
    document = tomllib.loads(config)
    original = [*map(str, load(router.config).agent.prefixes)]
    extended = [*original, str(LAN)]
    document["agent"].setdefault("routes", []).append(str(LAN))
    await asyncio.to_thread(shell.run, [*ip, "link", "add", "lan0", "up", "type", "bridge"])
    await asyncio.to_thread(shell.run, [*ip, "address", "add", f"{LAN[1]}/24", "dev", "lan0"])
    await lab.change("PATCH", f"/v1/peers/{router.name}", {"prefixes": extended})
    await _reboot_with(lab, host, tomli_w.dumps(host_document))
    await _reboot_with(lab, router, tomli_w.dumps(document))

    async def has_learned() -> bool:
        argv = shell.inside(host.netns, ["wg", "show", host.data_interface, "allowed-ips"])
        return str(LAN) in await asyncio.to_thread(shell.run, argv)

    await until(has_learned, f"{host.name} knows that {router.name} routes its network")
    yield Effect((host.name, router.name), (*AGENT_ROLES, WIREGUARD), data=True)

    async def keeps_own_network() -> bool:
        return "dev lan0" in await asyncio.to_thread(shell.run, [*ip, "route", "get", str(LAN[2])])

    await until(keeps_own_network, f"{host.name} keeps its own network")
    await _reboot_with(lab, router, config)
    await lab.change("PATCH", f"/v1/peers/{router.name}", {"prefixes": original})
    await asyncio.to_thread(shell.run, [*ip, "link", "delete", "lan0"])
    await _reboot_with(lab, host, host_config)
    for name in names:
        await lab.wait_until_registered(name)


@asynccontextmanager
async def boot_in_the_past(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Reboot an agent's machine with its clock a year behind, and correct the clock later."""
    clock = wallclock.of(lab.paths, name)
    await _power_off(lab, name)
    clock.jump(-YEAR_S)
    try:
        await asyncio.to_thread(lab.start_agents, name)
        await until(partial(_reports_problem, lab.agent(name), "clock"), f"{name} names its clock")
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True, down=(name,))
    finally:
        clock.jump(0.0)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def clone(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Boot a copy of the first agent's disk on the second's machine, until servers detect it."""
    original, host = map(lab.agent, names)
    own_config = host.config.read_text()
    copied = original.config.read_text()
    with tempfile.TemporaryDirectory(prefix="wgmap-clone-") as disk:
        copied = copied.replace(f'"{original.state_dir}"', f'"{disk}"')
        for field in ("socket", "tun", "control_interface", "data_interface"):
            copied = copied.replace(f'"{getattr(original, field)}"', f'"{getattr(host, field)}"')
        pids = [_pid(original)]
        await processes.stop(pids)
        try:
            shutil.copytree(original.state_dir, disk, dirs_exist_ok=True)
        finally:
            await processes.resume(pids)
        await _reboot_with(lab, host, copied)
        # It registers as the original, and takes over its mapping.
        await lab.wait_until_registered(host.name)
        is_detected = partial(_is_reported_as_clone, lab, original.name)
        await until(is_detected, "the servers name the clone", RENEWAL_TIMEOUT_S)
        both = original.name, host.name
        yield Effect(both, (*AGENT_ROLES, WIREGUARD), data=True, down=both, rewinds_disk=True)
        await _reboot_with(lab, host, own_config)
    await lab.wait_until_registered(host.name)

    async def is_back() -> bool:
        return not await lab.mapping_problem(original.name)

    await until(is_back, f"{original.name} has its mapping again", RENEWAL_TIMEOUT_S)


async def _reboot_with(lab: Lab, agent: AgentEntry, config: str) -> None:
    await _power_off(lab, agent.name)
    agent.config.write_text(config)
    await asyncio.to_thread(lab.start_agents, agent.name)


async def _is_reported_as_clone(lab: Lab, name: str) -> bool:
    views = await asyncio.gather(
        *(lab.get(server, f"/v1/peers/{name}") for server in lab.server_names)
    )
    return any(view and view["cloned"] for view in views)


async def _reports_problem(agent: AgentEntry, word: str) -> bool:
    status = await asyncio.to_thread(observation.agent_status, agent.socket)
    return status is not None and any(word in problem["what"] for problem in status["problems"])


@asynccontextmanager
async def suspend(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Pause an agent and silence its host, as in a sleeping laptop.

    The kernel's WireGuard cannot be paused, so the host's uplink drops all packets meanwhile.
    """
    agent = lab.agent(name)
    pids = [_pid(agent), *wireguard_pids(agent.interfaces)]
    await processes.stop(pids)
    try:
        async with cuts.dead_link(agent.netns, agent.underlay_port):
            yield Effect((agent.name,), data=True, down=(name,))
    finally:
        await processes.resume(pids)


@asynccontextmanager
async def read_only_disk(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Mount an agent's state directory read-only, in the agent's mount namespace only."""
    agent = lab.agent(name)
    pid = _pid(agent)
    directory = str(agent.state_dir)
    enter = ["nsenter", "--target", str(pid), "--mount"]
    await asyncio.to_thread(shell.run, [*enter, "mount", "-o", "bind,ro", directory, directory])
    try:
        assert os.statvfs(f"/proc/{pid}/root{directory}").f_flag & os.ST_RDONLY, "it is read-only"
        yield Effect((agent.name,))
    finally:
        await asyncio.to_thread(shell.run, [*enter, "umount", "--lazy", directory])


@asynccontextmanager
async def full_disk(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Let an agent create files, but write to neither those nor its log."""
    agent = lab.agent(name)
    pid = _pid(agent)
    before = resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    try:
        await until(partial(_cannot_write, agent), f"{agent.name} cannot write")
        yield Effect((agent.name,))
    finally:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, before)


async def _cannot_write(agent: AgentEntry) -> bool:
    """Return whether a key rotation fails, as it does if the agent cannot write the key."""
    try:
        await asyncio.to_thread(request, agent.socket, {"op": "rotate"})
    except WgmapError:
        return True
    return False


async def _power_off(lab: Lab, name: str) -> None:
    agent = lab.agent(name)
    await _kill(agent)
    await processes.kill(wireguard_pids(agent.interfaces))
    await lab.delete_interfaces(agent.netns, (*agent.interfaces, agent.tun))


async def _kill(agent: AgentEntry) -> None:
    await processes.kill([_pid(agent)])


def _pid(agent: AgentEntry) -> int:
    pid = observation.agent_pid(agent.netns, agent.config)
    assert pid is not None, f"{agent.name} runs"
    return pid


def _write(path: Path, content: bytes) -> None:
    path.touch(mode=0o600)
    path.write_bytes(content)


def _empty_some_files(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    name = rng.choice(lab.agent_names)
    return lose_power(lab, name, rng.sample((STATE, DATA_KEY, NEXT_KEY), rng.randint(1, 3)))


KINDS = (
    FaultType("an agent moves", "underlay", against(victims.any_agent, move), servers=1, agents=1),
    FaultType(
        "both ends move", "underlay", against(victims.flow_ends, double_jump), servers=1, agents=2
    ),
    FaultType(
        "an agent's key rotates",
        "agents",
        against(victims.any_agent, rotate_key),
        servers=1,
        agents=1,
    ),
    FaultType(
        "kill an agent", "agents", against(victims.any_agent, kill_agent), servers=1, agents=1
    ),
    FaultType(
        "reboot an agent", "agents", against(victims.any_agent, reboot_agent), servers=1, agents=1
    ),
    FaultType(
        "reboot an agent, no server lives",
        "servers",
        against(victims.any_agent, reboot_agent_alone),
        servers=1,
        agents=1,
        also="agents",
    ),
    FaultType(
        "an agent is put back to a snapshot",
        "agents",
        against(victims.any_agent, restore),
        servers=1,
        agents=1,
    ),
    FaultType(
        "an agent is reinstalled",
        "agents",
        against(victims.unsigned_agent, reinstall),
        servers=1,
        agents=1,
    ),
    FaultType(
        "a peer routes an agent's own network",
        "agents",
        against(victims.flow_ends, route_own_network),
        servers=1,
        agents=2,
    ),
    FaultType(
        "an agent's host sleeps",
        "agents",
        against(victims.any_agent, suspend),
        servers=1,
        agents=1,
        hold_s=60.0,
    ),
    FaultType(
        "an agent's port is in use",
        "agents",
        against(victims.any_agent, reboot_without_port),
        servers=1,
        agents=1,
    ),
    FaultType("an agent's files are empty", "agents", _empty_some_files, servers=1, agents=1),
    FaultType(
        "an agent's clock is behind",
        "agents",
        against(victims.any_agent, boot_in_the_past),
        servers=1,
        agents=1,
        hold_s=CLOCK_S + 10,
    ),
    FaultType(
        "an agent is cloned", "agents", against(victims.two_hosts, clone), servers=1, agents=2
    ),
    FaultType(
        "an agent's disk is read-only",
        "agents",
        against(victims.any_agent, read_only_disk),
        servers=1,
        agents=1,
    ),
    FaultType(
        "an agent's disk is full",
        "agents",
        against(victims.any_agent, full_disk),
        servers=1,
        agents=1,
    ),
)
