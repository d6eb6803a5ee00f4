"""A restored cluster rejects a server of the cluster that it has replaced."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders.raft_cluster import found_together, loopback_members
from support.builders.state_machine import bootstrap, entry_for
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.interface import Cause, Outcome, Refusal
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.log.voters import Member
from wgmap_cluster.state import entries
from wgmap_cluster.state.commands import encode
from wgmap_cluster.state.machine import Machine

Members = tuple[Member, ...]


async def start(
    name: str, members: Members, directory: Path, cluster_id: bytes
) -> tuple[RaftLog, Machine]:
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    found_together(directory, members)
    machine = Machine()
    log = RaftLog(name, members, directory, machine, cluster_id=lambda: cluster_id)
    await log.start()
    return log, machine


async def founded(members: Members, base: Path, cluster_id: bytes, *names: str) -> list[RaftLog]:
    started = [await start(name, members, base / name, cluster_id) for name in names]
    data, _ = entry_for(Machine(), encode(replace(bootstrap(), cluster_id=cluster_id)))
    await eventually(lambda: all(log.status().leader for log, _ in started))
    assert (await started[0][0].propose(data, TIMEOUT_S)).outcome is Outcome.APPLIED
    await eventually(lambda: all(machine.state.cluster.id for _, machine in started))
    return [log for log, _ in started]


async def test_servers_of_two_clusters_never_connect(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    members = loopback_members(3)
    old = await founded(members, tmp_path / "old", b"o" * 16, "ms1", "ms2", "ms3")
    await asyncio.gather(*(log.stop() for log in old))
    async with AsyncExitStack() as stack:
        new = await founded(members, tmp_path / "new", b"n" * 16, "ms1", "ms2")
        for log in new:
            stack.push_async_callback(log.stop)
        back, machine = await start("ms3", members, tmp_path / "old" / "ms3", b"o" * 16)
        stack.push_async_callback(back.stop)
        await eventually(lambda: caplog.text.count("ms3 belongs to another cluster") > 3)
        assert not any(log.status().others["ms3"].connected for log in new)
        foreign = Refusal(Cause.OTHER_CLUSTER, "ms3")
        await eventually(lambda: new[0].status().others["ms3"].refusal == foreign)
        await eventually(lambda: back.status().others["ms1"].refusal == foreign)
        empty = entries.encode(1, 0, "ms1", ())
        assert (await new[0].propose(empty, TIMEOUT_S)).outcome is Outcome.APPLIED
        await back.stop()
        fresh, machine = await start("ms3", members, tmp_path / "new" / "ms3", b"n" * 16)
        stack.push_async_callback(fresh.stop)
        await eventually(lambda: machine.state.cluster.id == b"n" * 16)
