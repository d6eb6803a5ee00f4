"""Faults of NATs: lost connection state, a new public address, and hosts that change networks."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from ipaddress import IPv4Interface
from random import Random

from wgmap.net import conntrack
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.topology import Agent, Node, Router

STEP = 200  # gives unused addresses: agents start at .11 and move by up to 150


@asynccontextmanager
async def restart(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Reboot a random NAT, which may then map connections to other ports."""
    router = rng.choice(lab.plan.routers)
    await reboot(router)
    yield _effect(lab, router)


@asynccontextmanager
async def renumber(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Give a random NAT another public address during the block."""
    router = rng.choice([nat for nat in lab.plan.routers if nat.router is None])
    async with renumbered(router):
        yield _effect(lab, router)


@asynccontextmanager
async def renumbered(router: Router) -> AsyncIterator[None]:
    """Give this NAT another public address during the block; raises LabError."""
    [own] = router.underlay
    other = IPv4Interface((own.ip + STEP, own.network.prefixlen))
    await reboot(router, f"address add {other}", f"address delete {own}")
    try:
        yield
    finally:
        await reboot(router, f"address add {own}", f"address delete {other}")


@asynccontextmanager
async def move(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Plug a random host into another home router during the block."""
    plan = lab.plan
    homes = [router for router in plan.routers if plan.behind(router)[0] in plan.agents]
    old, new = rng.sample(homes, 2)
    agent = rng.choice(plan.behind(old))
    async with replugged(agent, old, new):
        yield Effect((agent.name,), data=True)


@asynccontextmanager
async def replugged(agent: Node, old: Router, new: Router) -> AsyncIterator[None]:
    """Plug a host into another home router during the block; it keeps its private address."""
    await _plug(agent.port.near, old, new)
    try:
        yield
    finally:
        await _plug(agent.port.near, new, old)


@asynccontextmanager
async def visiting(lab: Lab, visits: Mapping[str, str]) -> AsyncIterator[None]:
    """Move agents, all at once, to the networks of other agents, where they get new addresses.

    ``visits`` maps each visitor to the visited agent. Both must be behind NATs. Raises LabError.
    """
    agents = {agent.name: agent for agent in lab.plan.agents}
    pairs = [(agents[visitor], agents[visited]) for visitor, visited in visits.items()]
    await asyncio.gather(
        *(_move_to_network(agent, agent.router, host.router, STEP) for agent, host in pairs)
    )
    try:
        yield
    finally:
        await asyncio.gather(
            *(_move_to_network(agent, host.router, agent.router, 0) for agent, host in pairs)
        )


async def _move_to_network(agent: Agent, old: Router | None, new: Router | None, step: int) -> None:
    if old is None or new is None:
        raise LabError(f"{agent.name} can only move from one NAT to another")
    port = f"dev {agent.port.host}"
    [own] = agent.underlay
    await _ip(agent.netns, f"address flush {port} scope global")
    await _plug(agent.port.near, old, new)
    # As with DHCP, the address comes once the link works. A query makes the kernel notice that.
    await _ip(new.netns, f"link show dev {agent.port.near}")
    await _ip(agent.netns, f"link show {port}")
    address = f"address add {own.ip + step}/{own.network.prefixlen} {port}"
    await _ip(agent.netns, address, f"route add default via {new.gateway.ip}")


def outermost(lab: Lab, agent: str) -> Router:
    """Return the NAT that has an agent's public address."""
    public = (router for router in lab.plan.routers if router.router is None)
    return next(router for router in public if agent in _effect(lab, router).targets)


def _effect(lab: Lab, router: Router) -> Effect:
    agents = lab.plan.agents
    return Effect(tuple(agent.name for agent in agents if _is_behind(agent, router)), data=True)


def _is_behind(agent: Agent, router: Router) -> bool:
    return router in {agent.router, agent.entrance}


async def reboot(router: Router, *changes: str) -> None:
    """Take a NAT's uplink down, flush its conntrack table, and bring it up. Raises WgmapError."""
    port = f"dev {router.port.host}"
    await _ip(router.netns, f"link set {port} down")
    # Taking the port down flushes only translated connections, not those between the NAT's own
    # hosts.
    with Namespace(router.netns).entered():
        conntrack.flush()
    lines = [*(f"{change} {port}" for change in changes), f"link set {port} up"]
    if router.router:
        lines.append(f"route add default via {router.router.gateway.ip}")
    await _ip(router.netns, *lines)


async def _plug(port: str, old: Router, new: Router) -> None:
    await _ip(old.netns, f"link set dev {port} netns {new.netns}")
    await _ip(new.netns, f"link set dev {port} master {new.lan} up")


async def _ip(netns: str, *lines: str) -> None:
    argv = ["ip", "-n", netns, "-batch", "-"]
    await asyncio.to_thread(shell.run, argv, text="".join(f"{line}\n" for line in lines))


KINDS = (
    FaultType("a NAT restarts", "underlay", restart, servers=1, nats=1),
    FaultType("a NAT gets another address", "underlay", renumber, servers=1, nats=1),
    FaultType("a host moves to another NAT", "underlay", move, servers=1, nats=2),
)
