"""A state that a snapshot has replaced is freed, and the new one is left alone."""

import asyncio

from support.builders.state_machine import Driver, enrol
from support.waiting import eventually
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_cluster.replica.memory import free_replaced_states


async def test_loading_a_snapshot_frees_the_old_state_and_keeps_the_new_state() -> None:
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    machine = driver.machine
    replaced = machine.state
    task = asyncio.create_task(free_replaced_states(machine))
    await asyncio.sleep(0)  # The task must see the old state.
    install = await asyncio.to_thread(machine.load, iter(machine.snapshot()))
    assert machine.state is replaced, "loading changes nothing"
    assert replaced.peers
    install()
    await eventually(lambda: not replaced.peers and not replaced.names[DEFAULT_TENANT])
    assert machine.state.peer("a1") is not None
    task.cancel()
