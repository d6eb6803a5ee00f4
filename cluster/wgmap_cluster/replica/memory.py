"""Frees the replica's memory without long stops of its event loop."""

import asyncio
from typing import NoReturn

from wgmap.daemon import collector
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Cluster
from wgmap_cluster.stream.watch import follow

# A full collection is considered every hour, because operators' requests leave garbage.
FULL_GC_EVERY = 360
GC_MAX_NEW_OBJECTS = 10_000  # Reading the interface makes several for each peer.


async def collect() -> NoReturn:
    """Run Python's garbage collector in small steps, until cancelled."""
    await collector.collect(full_every=FULL_GC_EVERY, max_new=GC_MAX_NEW_OBJECTS)


async def free_replaced_states(machine: Machine) -> None:
    """Free each state that a snapshot replaces in a thread, so the event loop does not stall."""
    state = machine.state
    async for _ in follow(machine, Cluster):
        replaced = state
        state = machine.state
        if replaced is not state:
            await asyncio.to_thread(replaced.free_peers)
