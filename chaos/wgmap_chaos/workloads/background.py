"""Runs workloads in the background of the rounds, throttled to the available CPU."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import psutil

from wgmap.clock import now
from wgmap_chaos.history.records import Load

SAMPLE_INTERVAL_S = 2.0
MAX_CPU_PERCENT = 80.0
MIN_SHARE = 0.25  # The load never pauses, whatever else the machine does.
DECREASE = 0.8  # a factor
INCREASE = 0.1  # a summand


@asynccontextmanager
async def running(*work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run coroutines during the block, and cancel them at its end. An error of one ends it."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in work]
        yield
        for task in tasks:
            task.cancel()


class Pace:
    """The fraction of a scenario's rates at which the heavy workloads run.

    It follows the CPU's use by additive increase and multiplicative decrease. A lighter load makes
    no run easier to pass, because the checkers demand counts.
    """

    def __init__(self) -> None:
        self.share = 1.0

    def follow(self, cpu_percent: float) -> None:
        """Adjust the workloads' rate to one reading of the CPU load."""
        if cpu_percent > MAX_CPU_PERCENT:
            self.share = max(MIN_SHARE, self.share * DECREASE)
        else:
            self.share = min(1.0, self.share + INCREASE)

    async def run(self, record: Callable[[Load], None]) -> None:
        """Sample the CPU load and adjust the workloads' rate, until cancelled."""
        cpus = psutil.Process().cpu_affinity()
        while True:
            percents = await asyncio.to_thread(psutil.cpu_percent, SAMPLE_INTERVAL_S, percpu=True)
            usable = [percent for cpu, percent in enumerate(percents) if cpu in cpus] or percents
            cpu_percent = sum(usable) / len(usable)
            self.follow(cpu_percent)
            record(Load(at=now(), cpu_percent=cpu_percent, share=self.share))

    async def sleep(self, seconds: float) -> None:
        """Pause a workload for what would be ``seconds`` at the scenario's full rate."""
        await asyncio.sleep(seconds / self.share)
