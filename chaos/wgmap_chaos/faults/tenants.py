"""Faults of whole tenants: a suspension, and the failover of their shared gateway."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.shared_gateway import SharedGateway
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


KINDS = (
    FaultType(
        "the shared gateway fails over",
        "agents",
        lambda lab, _rng: shared_failover(lab),
        servers=1,
        needs_shared_gateway=True,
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
