"""Faults of a group's gateways: failovers, a split brain, floods, and a revoked device."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random

from wgmap.cli.api_client import Client
from wgmap.errors import WgmapError
from wgmap_chaos.faults import agents
from wgmap_chaos.faults.fault import FaultType, against
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.topology import RESOLVERS
from wgmap_chaos.lab.waiting import until
from wgmap_chaos.workloads import initiations

DEVICES = 4  # two that stay, one with an owner, and the last one to be revoked
FLOOD_PER_S = 5000
Failure = Callable[[Lab, str], AbstractAsyncContextManager[Effect]]


async def owner_and_standby(lab: Lab, rng: Random) -> tuple[str, str]:
    """Choose the member that has the group's address, and another one."""
    [owner] = await asyncio.to_thread(lab.floating.owners)
    return owner, rng.choice([name for name in lab.group.members if name != owner])


async def last_device(lab: Lab, _rng: Random) -> StockDevice:
    """Choose the lab's last device as the victim of a revocation."""
    return lab.devices[-1]


@asynccontextmanager
async def failover(failure: Failure, lab: Lab, members: tuple[str, str]) -> AsyncIterator[Effect]:
    """Fail one gateway of a group, and move the floating address to another, where it stays."""
    owner, standby = members
    async with failure(lab, owner) as effect:
        await asyncio.to_thread(lab.floating.move, standby)
        yield replace(effect, data=True, is_failover=True)


@asynccontextmanager
async def unharmed(_lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Do nothing to a gateway: the no-op fault for a planned failover."""
    yield Effect((name,))


@asynccontextmanager
async def unplugged(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Take the carrier from an agent's link to the underlay."""
    [port] = (agent.port.near for agent in lab.plan.agents if agent.name == name)
    set_port = partial(Namespace(lab.plan.netns).ip, "link", "set", "dev", port)
    await asyncio.to_thread(set_port, "down")
    try:
        yield Effect((name,), data=True, down=(name,))
    finally:
        await asyncio.to_thread(set_port, "up")


@asynccontextmanager
async def split_brain(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Give a group's floating address to two gateways at once; afterwards only one keeps it."""
    members = await owner_and_standby(lab, rng)
    await asyncio.to_thread(lab.floating.add, members[1])
    try:
        yield Effect(members, data=True, down=members)
    finally:
        await asyncio.to_thread(lab.floating.move, rng.choice(members))


@asynccontextmanager
async def flood(lab: Lab, _rng: Random) -> AsyncIterator[Effect]:
    """Flood the gateway with the costliest forged initiations; no flow may lose a packet."""
    kind = initiations.Kind.UNKNOWN_KEY
    async with initiations.flood(lab.group, kind, FLOOD_PER_S) as report:
        yield Effect(lab.group.members)
    assert report.sent, "the flood has sent initiations"


@asynccontextmanager
async def revoked(lab: Lab, device: StockDevice) -> AsyncIterator[Effect]:
    """Revoke a device that keeps sending. Afterwards enrol it with a new key and its addresses."""
    await lab.change("POST", f"/v1/peers/{device.name}/revoke")
    yield Effect((device.name,), revokes_device=True, data=True, down=(device.name,))
    options = [f"--prefix={address}/{address.max_prefixlen}" for address in device.addresses]

    def enrol_again() -> StockDevice | None:
        # Under another fault, an attempt can have taken effect without printing its file.
        with suppress(WgmapError):
            Client(lab.file.servers[0].admin_socket).change("DELETE", f"/v1/peers/{device.name}")
        with suppress(WgmapError):
            return lab.reenrol(device, *options)
        return None

    renewed = await until(partial(asyncio.to_thread, enrol_again), f"{device.name} is enrolled")
    await until(
        partial(asyncio.to_thread, renewed.ping, RESOLVERS[0], 1.0),
        f"{device.name} reaches its gateway again",
    )


def _failover_kind(name: str, failure: Failure) -> FaultType:
    inject = against(owner_and_standby, partial(failover, failure))
    return FaultType(name, "agents", inject, servers=1, devices=DEVICES)


KINDS = (
    _failover_kind("the address moves", unharmed),
    _failover_kind("a gateway's agent is killed", agents.kill_agent),
    _failover_kind("a gateway loses power", agents.reboot_agent),
    _failover_kind("a gateway is unplugged", unplugged),
    FaultType("split brain", "agents", split_brain, servers=1, devices=DEVICES),
    FaultType("false initiations", "agents", flood, servers=1, devices=DEVICES),
    FaultType(
        "a device is revoked",
        "agents",
        against(last_device, revoked),
        servers=1,
        devices=DEVICES,
    ),
)
