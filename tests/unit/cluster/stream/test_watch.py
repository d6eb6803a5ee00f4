"""Watchers get every change, and are told when to read the whole state."""

import asyncio

from support.builders.state_machine import Driver, enrol, load_snapshot
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.watch import follow


async def test_a_watcher_gets_each_change_and_must_resync_at_the_start_and_after_a_snapshot() -> (
    None
):
    driver = Driver()
    changes = follow(driver.machine)
    assert await anext(changes) is None
    waiting = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(0)
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    driver.done(enrol("a2", 2, "10.66.2.0/24"))
    names = []
    for change in (await waiting, await anext(changes)):
        assert change is not None
        names += [row.name for row in change.rows if isinstance(row, Peer)]
    assert names == ["a1", "a2"]
    waiting = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(0)
    load_snapshot(driver.machine, driver.machine.snapshot())  # of the index that it had
    assert await waiting is None


async def test_a_watcher_starting_at_a_known_index_gets_the_next_entry_without_a_resync() -> None:
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    change = await anext(follow(driver.machine, index=1))
    assert change is not None
    assert change.index == 2


async def test_a_watcher_of_one_table_gets_only_that_tables_rows_in_one_batch() -> None:
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    driver.done(enrol("a2", 2, "10.66.2.0/24"))
    change = await anext(follow(driver.machine, Peer, index=0))
    assert change is not None
    assert change.rows == list(driver.machine.state.peers.values())
