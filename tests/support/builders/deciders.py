"""Deciders, which turn commands into log entries, for tests to start and stop one by one."""

import asyncio
from contextlib import suppress

from wgmap_cluster.log.interface import ReplicatedLog
from wgmap_cluster.replica.decider import Decider
from wgmap_cluster.replica.forwarding import Routing, to_leader
from wgmap_cluster.state.machine import Machine


class RunningDeciders(dict[str, Decider]):
    """The deciders by the names of their servers."""

    def __init__(self) -> None:
        super().__init__()
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def start(
        self, name: str, machine: Machine, log: ReplicatedLog, routing: Routing = to_leader
    ) -> Decider:
        self[name] = Decider(name, machine, log, routing)
        log.on_asked(self[name].answer)
        self._tasks[name] = asyncio.create_task(_run(self[name]))
        return self[name]

    async def stop(self, *names: str) -> None:
        for name in names or list(self):
            del self[name]
            task = self._tasks.pop(name)
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


async def _run(decider: Decider) -> None:
    async with decider.running():
        await asyncio.Event().wait()
