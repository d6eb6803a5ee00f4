"""Agents that move, die, or lose their machine, and what is wrong with it or its disk."""

import asyncio
import json
import os
import resource
import shutil
import socket
import tempfile
import tomllib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import IPv4Network
from pathlib import Path
from random import Random

import tomli_w

from wgmap.errors import WgmapError
from wgmap.lisp.records import DEFAULT_PORT
from wgmap_agent.core.settings import Settings
from wgmap_agent.host.control_client import request
from wgmap_agent.host.service import CLOCK_S
from wgmap_agent.host.store import DATA_KEY, NEXT_KEY, STATE
from wgmap_chaos.faults import processes, wallclock
from wgmap_chaos.faults.fault import WIREGUARD, Effect, FaultType
from wgmap_chaos.faults.servers import killed
from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.observation import AGENT_ROLES, wireguard_pids
from wgmap_chaos.lab.waiting import until

RENEWED_S = Settings().renew_s + 60  # a host that its clone cannot reach finds out when it renews
LAN = IPv4Network("10.66.100.0/24")  # in the overlay, above the agents, below simulated clients
YEAR_S = 365 * 86_400.0


@asynccontextmanager
async def move(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Give an agent other underlay addresses."""
    name = rng.choice(lab.agent_names)
    await lab.movers[name].move()
    yield Effect((name,), data=True)


@asynccontextmanager
async def double_jump(lab: Lab, _rng: Random) -> AsyncIterator[Effect]:
    """Move both ends of the first flow at once."""
    both = lab.agent_names[:2]
    await asyncio.gather(*(lab.movers[name].move() for name in both))
    yield Effect(tuple(both), data=True)


@asynccontextmanager
async def kill_agent(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Kill an agent's daemon; its tunnels stay."""
    name = rng.choice(lab.agent_names)
    await _kill(lab.agent(name))
    try:
        yield Effect((name,), AGENT_ROLES)
    finally:
        await asyncio.to_thread(lab.start_agents, name)
        await lab.wait_until_registered(name)


@asynccontextmanager
async def reboot_agent(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Lose an agent's machine: daemon, tunnels, TUN."""
    name = rng.choice(lab.agent_names)
    await _lose(lab, name)
    try:
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    finally:
        await asyncio.to_thread(lab.start_agents, name)
        await lab.wait_until_registered(name)


@asynccontextmanager
async def reboot_agent_alone(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Reboot an agent while no server lives; it comes back from its cache."""
    name = rng.choice(lab.agent_names)
    async with killed(lab, lab.server_names) as servers:
        await _lose(lab, name)
        await asyncio.to_thread(lab.start_agents, name)
        roles = (*servers.roles, *AGENT_ROLES, WIREGUARD)
        yield Effect((*servers.targets, name), roles, data=True)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def reboot_without_port(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Reboot an agent's machine, on which another program takes the data port first."""
    name = rng.choice(lab.agent_names)
    await _lose(lab, name)
    with socket_in(lab.netns(name), socket.AF_INET) as other:
        other.bind(("", DEFAULT_PORT))
        await asyncio.to_thread(lab.start_agents, name)
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def lose_power(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Lose an agent's machine; files that it was writing are empty afterwards."""
    name = rng.choice(lab.agent_names)
    await _lose(lab, name)
    for file in rng.sample((STATE, DATA_KEY, NEXT_KEY), rng.randint(1, 3)):
        _write(lab.agent(name).state_dir / file, b"")
    if (
        len(lab.new_keys) >= len(lab.server_names) - 1
    ):  # else it may know none; the last may be next
        _update_servers(lab, lab.agent(name))
    await asyncio.to_thread(lab.start_agents, name)
    yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def restore(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Put an agent's machine back to a snapshot: the servers know of later registrations."""
    name = rng.choice(lab.agent_names)
    agent = lab.agent(name)
    await _kill(agent)
    snapshot = {one: one.read_bytes() for one in agent.state_dir.iterdir()}
    await asyncio.to_thread(lab.start_agents, name)
    await lab.wait_until_registered(name)
    await _lose(lab, name)
    for path, content in snapshot.items():
        _write(path, content)
    await asyncio.to_thread(lab.start_agents, name)
    yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def reinstall(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Give an agent an empty disk and new keys; the operator enters its new control key."""
    agent = lab.agent(rng.choice(lab.agent_names))
    await _lose(lab, agent.name)
    for file in agent.state_dir.iterdir():
        file.unlink()
    argv = [shell.program("wgmap-agent"), "keygen", "--dir", str(agent.state_dir), "--json"]
    key = json.loads(await asyncio.to_thread(shell.run, argv))["control_key"]
    await lab.change("PATCH", f"/v1/peers/{agent.name}", {"control_key": key})
    _update_servers(lab, agent)
    await asyncio.to_thread(lab.start_agents, agent.name)
    yield Effect((agent.name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await lab.wait_until_registered(agent.name)


def _update_servers(lab: Lab, agent: AgentEntry) -> None:
    """Write the keys of replaced servers into an agent's configuration, as an operator does."""
    document = tomllib.loads(agent.config.read_text())
    for server in document["server"]:
        server["control_key"] = lab.new_keys.get(server["name"], server["control_key"])
    agent.config.write_text(tomli_w.dumps(document))


@asynccontextmanager
async def route_own_network(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Have an agent announce a network in which the other end of its flow sits, and stays."""
    host, router = map(lab.agent, rng.sample(lab.agent_names[:2], 2))
    ip, config = ["ip", "-n", host.netns], router.config.read_text()
    document = tomllib.loads(config)
    own = document["agent"]["prefixes"]
    document["agent"]["prefixes"] = more = [*own, str(LAN)]
    await asyncio.to_thread(shell.run, [*ip, "link", "add", "lan0", "up", "type", "bridge"])
    await asyncio.to_thread(shell.run, [*ip, "address", "add", f"{LAN[1]}/24", "dev", "lan0"])
    await lab.change("PATCH", f"/v1/peers/{router.name}", {"prefixes": more})
    await _reboot_with(lab, router, tomli_w.dumps(document))

    async def has_heard() -> bool:
        argv = shell.inside(host.netns, ["wg", "show", host.data_interface, "allowed-ips"])
        return str(LAN) in await asyncio.to_thread(shell.run, argv)

    await until(has_heard, f"{host.name} knows that {router.name} routes its network")
    yield Effect((host.name, router.name), (*AGENT_ROLES, WIREGUARD), data=True)
    route = await asyncio.to_thread(shell.run, [*ip, "route", "get", str(LAN[2])])
    assert "dev lan0" in route, f"{host.name} keeps its own network: {route}"
    await _reboot_with(lab, router, config)
    await lab.change("PATCH", f"/v1/peers/{router.name}", {"prefixes": own})
    await asyncio.to_thread(shell.run, [*ip, "link", "delete", "lan0"])
    await lab.wait_until_registered(router.name)


@asynccontextmanager
async def boot_in_the_past(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Reboot an agent's machine, which has no battery for its clock; the time is set later."""
    name = rng.choice(lab.agent_names)
    clock = wallclock.of(lab.paths, name)
    await _lose(lab, name)
    clock.jump(-YEAR_S)
    try:
        await asyncio.to_thread(lab.start_agents, name)
        await until(partial(_complains, lab.agent(name), "clock"), f"{name} names its clock")
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    finally:
        clock.jump(0.0)
    await lab.wait_until_registered(name)


@asynccontextmanager
async def clone(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Boot a copy of one agent's disk on the machine of another, until the servers name it."""
    original, host = map(lab.agent, rng.sample(lab.agent_names, 2))
    own, copied = host.config.read_text(), original.config.read_text()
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
        await lab.wait_until_registered(host.name)  # as the original, whose mapping it has taken
        is_named = partial(_is_named_clone, lab, original.name)
        await until(is_named, "the servers name the clone", RENEWED_S)
        yield Effect((original.name, host.name), (*AGENT_ROLES, WIREGUARD), data=True)
        await _reboot_with(lab, host, own)
    await lab.wait_until_registered(host.name)

    async def is_back() -> bool:
        return not await lab.mapping_problem(original.name)

    await until(is_back, f"{original.name} has its mapping again", RENEWED_S)


async def _reboot_with(lab: Lab, agent: AgentEntry, config: str) -> None:
    await _lose(lab, agent.name)
    agent.config.write_text(config)
    await asyncio.to_thread(lab.start_agents, agent.name)


async def _is_named_clone(lab: Lab, name: str) -> bool:
    views = await asyncio.gather(*(lab.get(one, f"/v1/peers/{name}") for one in lab.server_names))
    return any(view and view["cloned"] for view in views)


async def _complains(agent: AgentEntry, word: str) -> bool:
    status = await asyncio.to_thread(observation.agent_status, agent.socket)
    return status is not None and any(word in one["what"] for one in status["problems"])


@asynccontextmanager
async def suspend(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Have an agent and its WireGuard stand still."""
    agent = lab.agent(rng.choice(lab.agent_names))
    pids = [_pid(agent), *wireguard_pids(agent.interfaces)]
    await processes.stop(pids)
    try:
        yield Effect((agent.name,), data=True)
    finally:
        await processes.resume(pids)


@asynccontextmanager
async def read_only_disk(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Mount an agent's state directory read-only, where only the agent sees it."""
    agent = lab.agent(rng.choice(lab.agent_names))
    pid, directory = _pid(agent), str(agent.state_dir)
    enter = ["nsenter", "--target", str(pid), "--mount"]
    await asyncio.to_thread(shell.run, [*enter, "mount", "-o", "bind,ro", directory, directory])
    try:
        assert os.statvfs(f"/proc/{pid}/root{directory}").f_flag & os.ST_RDONLY, "it is read-only"
        yield Effect((agent.name,))
    finally:
        await asyncio.to_thread(shell.run, [*enter, "umount", "--lazy", directory])


@asynccontextmanager
async def full_disk(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Let an agent make files, and write nothing into them or into its log."""
    agent = lab.agent(rng.choice(lab.agent_names))
    pid = _pid(agent)
    before = resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    try:
        await until(partial(_cannot_write, agent), f"{agent.name} cannot write")
        yield Effect((agent.name,))
    finally:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, before)


async def _cannot_write(agent: AgentEntry) -> bool:
    """Say whether an agent refuses a new key: it can't write one, or has not finished the last."""
    try:
        await asyncio.to_thread(request, agent.socket, {"op": "rotate"})
    except WgmapError:
        return True
    return False


async def _lose(lab: Lab, name: str) -> None:
    agent = lab.agent(name)
    await _kill(agent)
    await processes.kill(wireguard_pids(agent.interfaces))
    await asyncio.to_thread(
        shell.run, ["ip", "-n", agent.netns, "link", "delete", "dev", agent.tun]
    )
    await lab.wait_until_deleted(agent.netns, (*agent.interfaces, agent.tun))


async def _kill(agent: AgentEntry) -> None:
    await processes.kill([_pid(agent)])


def _pid(agent: AgentEntry) -> int:
    pid = observation.agent_pid(agent.netns, agent.config)
    assert pid is not None, f"{agent.name} runs"
    return pid


def _write(path: Path, content: bytes) -> None:
    path.touch(mode=0o600)
    path.write_bytes(content)


KINDS = (
    FaultType("an agent moves", "underlay", move, servers=1, agents=1),
    FaultType("both ends move", "underlay", double_jump, servers=1, agents=2),
    FaultType("kill an agent", "agents", kill_agent, servers=1, agents=1),
    FaultType("reboot an agent", "agents", reboot_agent, servers=1, agents=1),
    FaultType(
        "reboot an agent, no server lives", "servers", reboot_agent_alone, 1, 1, also="agents"
    ),
    FaultType("an agent is put back to a snapshot", "agents", restore, servers=1, agents=1),
    FaultType("an agent is reinstalled", "agents", reinstall, servers=1, agents=1),
    FaultType("a peer routes an agent's own network", "agents", route_own_network, 1, 2),
    FaultType("an agent's host sleeps", "agents", suspend, servers=1, agents=1, hold_s=60.0),
    FaultType("an agent's port is in use", "agents", reboot_without_port, servers=1, agents=1),
    FaultType("an agent's files are empty", "agents", lose_power, servers=1, agents=1),
    FaultType("an agent's clock is behind", "agents", boot_in_the_past, 1, 1, hold_s=CLOCK_S + 10),
    FaultType("an agent is cloned", "agents", clone, servers=1, agents=2),
    FaultType("an agent's disk is read-only", "agents", read_only_disk, servers=1, agents=1),
    FaultType("an agent's disk is full", "agents", full_disk, servers=1, agents=1),
)
