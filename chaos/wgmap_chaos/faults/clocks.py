"""Jumps of the servers' wall clocks, on which no guarantee may depend."""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from random import Random

from wgmap.errors import UnavailableError
from wgmap_chaos.faults import wallclock
from wgmap_chaos.faults.fault import FaultType, against
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import until

JUMPS_S = (60.0, 3600.0, 86_400.0, 400 * 86_400.0)
TOLERANCE_S = 3.0  # the Date header has whole seconds, and arrives a little later


async def _one_clock(lab: Lab, rng: Random) -> Mapping[str, float]:
    return {rng.choice(lab.server_names): _jump(rng)}


async def _all_clocks(lab: Lab, rng: Random) -> Mapping[str, float]:
    return {name: _jump(rng) for name in lab.server_names}


def _jump(rng: Random) -> float:
    return rng.choice(JUMPS_S) * rng.choice((-1, 1))


@asynccontextmanager
async def shifted(lab: Lab, jumps: Mapping[str, float]) -> AsyncIterator[Effect]:
    """Shift the wall clocks of servers during the block; ``jumps`` has seconds by name."""
    try:
        await _set_offsets(lab, jumps)
        yield Effect(tuple(jumps))
    finally:
        await _set_offsets(lab, dict.fromkeys(jumps, 0.0))


async def _set_offsets(lab: Lab, jumps: Mapping[str, float]) -> None:
    """Set the clocks' offsets, and wait until the servers report them; raises LabError."""
    paths = lab.paths
    for name, seconds in jumps.items():
        wallclock.of(paths, name).jump(seconds)
    await asyncio.gather(*(_wait_for_shift(lab, name, seconds) for name, seconds in jumps.items()))


async def _wait_for_shift(lab: Lab, name: str, seconds: float) -> None:
    async def is_shifted() -> bool:
        try:
            reported = await asyncio.to_thread(
                observation.admin_time, lab.server(name).admin_socket
            )
        except UnavailableError:
            return False
        return abs(reported - time.clock_gettime(time.CLOCK_REALTIME) - seconds) < TOLERANCE_S

    await until(is_shifted, f"{name} takes its clock to be {seconds:+.0f} s wrong")


KINDS = (
    FaultType("a clock jumps", "clocks", against(_one_clock, shifted), servers=1, also="servers"),
    FaultType(
        "clocks jump apart", "clocks", against(_all_clocks, shifted), servers=1, also="servers"
    ),
)
