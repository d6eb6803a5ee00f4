"""Faults of whole tenants: a suspension, and the faults of their shared gateway."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

from wgmap.errors import UnavailableError
from wgmap_chaos.faults import processes
from wgmap_chaos.faults.fault import FaultType, Inject
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.shared_gateway import Machine, SharedGateway
from wgmap_chaos.lab.topology import SIGNED_TENANT
from wgmap_chaos.lab.waiting import until


@asynccontextmanager
async def suspended(lab: Lab, tenant: str) -> AsyncIterator[Effect]:
    """Suspend a tenant, and wait until its agents have closed their tunnels."""
    names = lab.agents_of(tenant)

    def are_closed() -> bool:
        return not any(
            lab.run(agent.netns, "wg", "show", agent.data_interface, "peers").strip()
            for agent in map(lab.agent, names)
        )

    await lab.change("POST", f"/v1/tenants/{tenant}/suspend")
    await until(lambda: asyncio.to_thread(are_closed), f"tenant {tenant} has no tunnels")
    yield Effect(tuple(names), data=True, down=tuple(names))
    await lab.change("POST", f"/v1/tenants/{tenant}/resume")
    for name in names:
        await lab.wait_until_registered(name)


@asynccontextmanager
async def shared_failover(lab: Lab) -> AsyncIterator[Effect]:
    """Move the shared gateway's address to the other machine, where it stays."""
    gateway = SharedGateway(lab)
    standby = await asyncio.to_thread(gateway.standby)
    await asyncio.to_thread(gateway.move_address, standby)
    yield Effect((standby.host.name,), data=True, is_failover=True)


@asynccontextmanager
async def shared_split_brain(lab: Lab, *, is_taken_over: bool) -> AsyncIterator[Effect]:
    """Give the shared gateway's address to both machines. Afterwards one of them loses it.

    With ``is_taken_over`` the former standby keeps it. Otherwise the servers are left with a holder
    that has lost the address, and the other machine sees no change of its own addresses.
    """
    gateway = SharedGateway(lab)
    [owner] = await asyncio.to_thread(gateway.owners)
    standby = await asyncio.to_thread(gateway.standby)
    loser, keeper = (owner, standby) if is_taken_over else (standby, owner)
    names = owner.host.name, standby.host.name
    await asyncio.to_thread(gateway.add_address, standby)
    try:
        has_claimed = partial(asyncio.to_thread, _is_named_holder, gateway, standby)
        await until(has_claimed, f"a server names {standby.host.name} as a holder")
        yield Effect(names, data=True, down=names)
    finally:
        await asyncio.to_thread(gateway.remove_address, loser)
        await asyncio.to_thread(gateway.add_address, keeper)


@asynccontextmanager
async def worker_killed(lab: Lab) -> AsyncIterator[Effect]:
    """Kill the worker of all tenants on the active machine; no flow may lose a packet.

    The supervisor must start a new worker, and the heal waits until that runs every tenant.
    """
    [machine] = await asyncio.to_thread(SharedGateway(lab).owners)
    workers = await asyncio.to_thread(machine.workers)
    [pid] = set(workers.values())
    assert pid is not None, "the worker runs"
    assert len(workers) > 1, "several tenants share the worker"
    await processes.kill([pid])
    yield Effect((machine.host.name,), ("worker",))

    def is_back() -> bool:
        # The supervisor's status may still be that from before the kill, so the agents come first.
        return all(map(machine.is_registered, workers)) and not any(machine.problems().values())

    await until(partial(asyncio.to_thread, is_back), f"{machine.host.name} serves all tenants")


def _is_named_holder(gateway: SharedGateway, machine: Machine) -> bool:
    for server in gateway.lab.server_names:
        with suppress(UnavailableError):
            if machine.seat in gateway.holders(server).values():
                return True
    return False


def _shared_kind(name: str, inject: Inject) -> FaultType:
    return FaultType(name, "agents", inject, servers=1, needs_shared_gateway=True)


KINDS = (
    _shared_kind("the shared gateway fails over", lambda lab, _rng: shared_failover(lab)),
    _shared_kind("the shared gateway's worker is killed", lambda lab, _rng: worker_killed(lab)),
    _shared_kind(
        "the shared gateway splits, and the holder stays",
        lambda lab, _rng: shared_split_brain(lab, is_taken_over=False),
    ),
    _shared_kind(
        "the shared gateway splits, and the standby takes over",
        lambda lab, _rng: shared_split_brain(lab, is_taken_over=True),
    ),
    FaultType(
        "a tenant is suspended",
        "agents",
        lambda lab, _rng: suspended(lab, SIGNED_TENANT),
        servers=1,
        signed_agents=2,
        also="servers",  # A paused server could perform the suspension again after its end.
    ),
)
