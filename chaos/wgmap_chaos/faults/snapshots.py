"""A server that is down until it needs a Raft snapshot to catch up (Raft paper, section 7)."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from wgmap_chaos.faults import servers, victims
from wgmap_chaos.faults.fault import FaultType, against, only_on
from wgmap_chaos.faults.reconfigure import reconfigure
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.lab.waiting import until

SNAPSHOT_ENTRIES = 200  # With the default, the load of a run would need hours for a snapshot.


async def make_frequent(lab: Lab) -> None:
    """Restart the servers so that they write snapshots often. Raises LabError."""
    await reconfigure(lab, lab.server_names, mesh={"snapshot_entries": SNAPSHOT_ENTRIES})


@asynccontextmanager
async def left_behind(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Kill a server until the others have discarded entries that it lacks.

    It must then install a snapshot. Call ``make_frequent`` before, and write to the log meanwhile.
    """
    others = [other for other in lab.server_names if other != name]

    async def oldest_snapshot() -> int:
        return min(
            await asyncio.gather(*(_counter(lab, each, "snapshot_index") for each in others))
        )

    async with servers.killed(lab, [name]) as effect:
        view = await until(lambda: lab.get(others[0], "/v1/digest"), f"{others[0]} tells its index")
        retained = SNAPSHOT_ENTRIES // 10
        target: int = view["applied_index"] + servers.UNAPPLIED_MARGIN + retained
        yield effect
        # The write load decides how long this takes, so the timeout applies to every few entries.
        for _ in range(2 * SNAPSHOT_ENTRIES // servers.UNAPPLIED_MARGIN):
            if await oldest_snapshot() < target:
                await servers.wait_for_new_entries(lab, others[0])
    await until(lambda: _counter(lab, name, "snapshots_installed"), f"{name} installs a snapshot")


async def _counter(lab: Lab, server: str, name: str) -> int:
    counters = await lab.get(server, "/v1/counters")
    return int(counters["log"].get(name, 0)) if counters else 0


KINDS = only_on(
    Engine.EMBEDDED,
    FaultType(
        "a server needs a snapshot",
        "servers",
        against(victims.any_server, left_behind),
        also="mesh",
    ),
)
