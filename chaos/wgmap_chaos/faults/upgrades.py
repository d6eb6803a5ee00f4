"""Servers that go over to another release one by one, and back the next time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

from wgmap import __version__
from wgmap_chaos.faults import releases
from wgmap_chaos.faults.fault import Effect, FaultType
from wgmap_chaos.faults.servers import terminate
from wgmap_chaos.lab import environment
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.waiting import until


@asynccontextmanager
async def rolling_upgrade(lab: Lab, _rng: Random) -> AsyncIterator[Effect]:
    """Bring all servers to the other release, the leader last; it is two releases meanwhile.

    An upgrade that has begun is finished: that is its heal.
    """
    leader = await lab.wait_for_leader()
    followers = [name for name in lab.server_names if name != leader]
    other = lab.directory / releases.DIRECTORY
    is_upgraded = (
        releases.environment(other).items() <= environment.added(lab.paths, leader).items()
    )
    release = None if is_upgraded else other
    try:
        for name in followers:
            await _restart_with(lab, name, release)
        yield Effect(tuple(lab.server_names), SERVER_ROLES)
    finally:
        await _restart_with(lab, leader, release)


async def _restart_with(lab: Lab, name: str, release: Path | None) -> None:
    """Restart a server with the release that is wanted, and see that it runs; raises LabError."""
    variables = releases.environment(release)
    environment.add(lab.paths, name, variables)
    await terminate(lab, name)
    await asyncio.to_thread(lab.start_servers, name)
    version = releases.OTHER if release else __version__

    async def look() -> bool:
        told = await lab.get(name, "/v1/openapi.json")
        return bool(told and told["info"]["version"] == version)

    await until(look, f"{name} runs {version}")


KINDS = (FaultType("rolling upgrade", "servers", rolling_upgrade),)
