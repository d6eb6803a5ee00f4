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

from wgmap.errors import WgmapError
from wgmap.lisp.records import DEFAULT_PORT
from wgmap_agent.core.settings import Settings
from wgmap_agent.host.control_client import request
from wgmap_agent.host.service import CLOCK_S
from wgmap_agent.host.store import DATA_KEY, NEXT_KEY, STATE
from wgmap_chaos.faults import processes, wallclock
from wgmap_chaos.faults.effect import until
from wgmap_chaos.faults.fault import Effect, FaultType
from wgmap_chaos.faults.servers import kill_all
from wgmap_chaos.faults.site import AGENT_ROLES, Site, wireguard_pids
from wgmap_chaos.flow import socket_in
from wgmap_chaos.lab import observation, shell, toml, topology
from wgmap_chaos.lab.inventory import AgentEntry

WIREGUARD = "wireguard"
RENEWED_S = Settings().renew_s + 60  # a host that its clone cannot reach finds out when it renews
LAN = IPv4Network("10.66.100.0/24")  # in the overlay, above the agents, below simulated clients
YEAR_S = 365 * 86_400.0


@asynccontextmanager
async def move(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Give an agent other underlay addresses."""
    name = rng.choice(site.agents)
    await site.movers[name].move()
    yield Effect((name,), data=True)


@asynccontextmanager
async def double_jump(site: Site, _rng: Random) -> AsyncIterator[Effect]:
    """Move both ends of the first flow at once."""
    both = site.agents[:2]
    await asyncio.gather(*(site.movers[name].move() for name in both))
    yield Effect(tuple(both), data=True)


@asynccontextmanager
async def kill_agent(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Kill an agent's daemon; its tunnels stay."""
    name = rng.choice(site.agents)
    await _kill(site.agent(name))
    try:
        yield Effect((name,), AGENT_ROLES)
    finally:
        await site.start_agents([name])
        await _registered(site, name)


@asynccontextmanager
async def reboot_agent(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Lose an agent's machine: daemon, tunnels, TUN."""
    name = rng.choice(site.agents)
    await _lose(site, name)
    try:
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    finally:
        await site.start_agents([name])
        await _registered(site, name)


@asynccontextmanager
async def reboot_agent_alone(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Reboot an agent while no server lives; it comes back from its cache."""
    name = rng.choice(site.agents)
    async with kill_all(site, rng) as servers:
        await _lose(site, name)
        await site.start_agents([name])
        roles = (*servers.roles, *AGENT_ROLES, WIREGUARD)
        yield Effect((*servers.targets, name), roles, data=True)
    await _registered(site, name)


@asynccontextmanager
async def reboot_without_port(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Reboot an agent's machine, on which another program takes the data port first."""
    name = rng.choice(site.agents)
    await _lose(site, name)
    with socket_in(site.netns(name), socket.AF_INET) as other:
        other.bind(("", DEFAULT_PORT))
        await site.start_agents([name])
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await _registered(site, name)


@asynccontextmanager
async def lose_power(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Lose an agent's machine; files that it was writing are empty afterwards."""
    name = rng.choice(site.agents)
    await _lose(site, name)
    for file in rng.sample((STATE, DATA_KEY, NEXT_KEY), rng.randint(1, 3)):
        _write(site.agent(name).state_dir / file, b"")
    if len(site.new_keys) >= len(site.servers) - 1:  # else it may know none; the last may be next
        _update_servers(site, site.agent(name))
    await site.start_agents([name])
    yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await _registered(site, name)


@asynccontextmanager
async def restore(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Put an agent's machine back to a snapshot: the servers know of later registrations."""
    name = rng.choice(site.agents)
    agent = site.agent(name)
    await _kill(agent)
    snapshot = {one: one.read_bytes() for one in agent.state_dir.iterdir()}
    await site.start_agents([name])
    await _registered(site, name)
    await _lose(site, name)
    for path, content in snapshot.items():
        _write(path, content)
    await site.start_agents([name])
    yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await _registered(site, name)


@asynccontextmanager
async def reinstall(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Give an agent an empty disk and new keys; the operator enters its new control key."""
    agent = site.agent(rng.choice(site.agents))
    await _lose(site, agent.name)
    for file in agent.state_dir.iterdir():
        file.unlink()
    argv = [shell.program("wgmap-agent"), "keygen", "--dir", str(agent.state_dir), "--json"]
    key = json.loads(await asyncio.to_thread(shell.run, argv))["control_key"]
    await site.change("PATCH", f"/v1/peers/{agent.name}", {"control_key": key})
    _update_servers(site, agent)
    await site.start_agents([agent.name])
    yield Effect((agent.name,), (*AGENT_ROLES, WIREGUARD), data=True)
    await _registered(site, agent.name)


def _update_servers(site: Site, agent: AgentEntry) -> None:
    """Write the keys of replaced servers into an agent's configuration, as an operator does."""
    document = tomllib.loads(agent.config.read_text())
    for server in document["server"]:
        server["control_key"] = site.new_keys.get(server["name"], server["control_key"])
    agent.config.write_text(toml.dumps(document))


@asynccontextmanager
async def route_own_network(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Have an agent announce a network in which the other end of its flow sits, and stays."""
    host, router = map(site.agent, rng.sample(site.agents[:2], 2))
    ip, config = ["ip", "-n", host.netns], router.config.read_text()
    document = tomllib.loads(config)
    own = document["agent"]["prefixes"]
    document["agent"]["prefixes"] = more = [*own, str(LAN)]
    await asyncio.to_thread(shell.run, [*ip, "link", "add", "lan0", "up", "type", "bridge"])
    await asyncio.to_thread(shell.run, [*ip, "address", "add", f"{LAN[1]}/24", "dev", "lan0"])
    await site.change("PATCH", f"/v1/peers/{router.name}", {"prefixes": more})
    await _reboot_with(site, router, toml.dumps(document))

    async def has_heard() -> bool:
        argv = shell.inside(host.netns, ["wg", "show", host.data_interface, "allowed-ips"])
        return str(LAN) in await asyncio.to_thread(shell.run, argv)

    await until(has_heard, f"{host.name} knows that {router.name} routes its network")
    yield Effect((host.name, router.name), (*AGENT_ROLES, WIREGUARD), data=True)
    route = await asyncio.to_thread(shell.run, [*ip, "route", "get", str(LAN[2])])
    assert "dev lan0" in route, f"{host.name} keeps its own network: {route}"
    await _reboot_with(site, router, config)
    await site.change("PATCH", f"/v1/peers/{router.name}", {"prefixes": own})
    await asyncio.to_thread(shell.run, [*ip, "link", "delete", "lan0"])
    await _registered(site, router.name)


@asynccontextmanager
async def boot_in_the_past(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Reboot an agent's machine, which has no battery for its clock; the time is set later."""
    name = rng.choice(site.agents)
    clock = wallclock.of(topology.paths(site.directory), name)
    await _lose(site, name)
    clock.jump(-YEAR_S)
    try:
        await site.start_agents([name])
        await until(partial(_complains, site.agent(name), "clock"), f"{name} names its clock")
        yield Effect((name,), (*AGENT_ROLES, WIREGUARD), data=True)
    finally:
        clock.jump(0.0)
    await _registered(site, name)


@asynccontextmanager
async def clone(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Boot a copy of one agent's disk on the machine of another, until the servers name it."""
    original, host = map(site.agent, rng.sample(site.agents, 2))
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
        await _reboot_with(site, host, copied)
        await _registered(site, host.name)  # as the original, whose mapping it has taken
        is_named = partial(_is_named_clone, site, original.name)
        await until(is_named, "the servers name the clone", RENEWED_S)
        yield Effect((original.name, host.name), (*AGENT_ROLES, WIREGUARD), data=True)
        await _reboot_with(site, host, own)
    await _registered(site, host.name)

    async def is_back() -> bool:
        return not await site.misplaced(original.name)

    await until(is_back, f"{original.name} has its mapping again", RENEWED_S)


async def _reboot_with(site: Site, agent: AgentEntry, config: str) -> None:
    await _lose(site, agent.name)
    agent.config.write_text(config)
    await site.start_agents([agent.name])


async def _is_named_clone(site: Site, name: str) -> bool:
    views = await asyncio.gather(*(site.ask(one, f"/v1/peers/{name}") for one in site.servers))
    return any(view and view["cloned"] for view in views)


async def _complains(agent: AgentEntry, word: str) -> bool:
    status = await asyncio.to_thread(observation.agent_status, agent.socket)
    return status is not None and any(word in one["what"] for one in status["problems"])


@asynccontextmanager
async def suspend(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Have an agent and its WireGuard stand still."""
    agent = site.agent(rng.choice(site.agents))
    pids = [_pid(agent), *wireguard_pids(agent.interfaces)]
    await processes.stop(pids)
    try:
        yield Effect((agent.name,), data=True)
    finally:
        await processes.resume(pids)


@asynccontextmanager
async def read_only_disk(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Mount an agent's state directory read-only, where only the agent sees it."""
    agent = site.agent(rng.choice(site.agents))
    pid, directory = _pid(agent), str(agent.state_dir)
    enter = ["nsenter", "--target", str(pid), "--mount"]
    await asyncio.to_thread(shell.run, [*enter, "mount", "-o", "bind,ro", directory, directory])
    try:
        assert os.statvfs(f"/proc/{pid}/root{directory}").f_flag & os.ST_RDONLY, "it is read-only"
        yield Effect((agent.name,))
    finally:
        await asyncio.to_thread(shell.run, [*enter, "umount", "--lazy", directory])


@asynccontextmanager
async def full_disk(site: Site, rng: Random) -> AsyncIterator[Effect]:
    """Let an agent make files, and write nothing into them or into its log."""
    agent = site.agent(rng.choice(site.agents))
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


async def _lose(site: Site, name: str) -> None:
    agent = site.agent(name)
    await _kill(agent)
    await processes.kill(wireguard_pids(agent.interfaces))
    await asyncio.to_thread(
        shell.run, ["ip", "-n", agent.netns, "link", "delete", "dev", agent.tun]
    )
    await site.gone(agent.netns, (*agent.interfaces, agent.tun))


async def _kill(agent: AgentEntry) -> None:
    await processes.kill([_pid(agent)])


def _pid(agent: AgentEntry) -> int:
    pid = observation.agent_pid(agent.netns, agent.config)
    assert pid is not None, f"{agent.name} runs"
    return pid


def _write(path: Path, content: bytes) -> None:
    path.touch(mode=0o600)
    path.write_bytes(content)


async def _registered(site: Site, name: str) -> None:
    agent = site.agent(name)

    async def look() -> bool:
        told = await asyncio.to_thread(observation.agent_status, agent.socket)
        return bool(told and told["registered"])

    await until(look, f"{name} is registered again")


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
