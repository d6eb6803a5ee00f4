"""A restored cluster rejects a server of the cluster that it has replaced."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders.raft_cluster import loopback_members
from support.builders.state_machine import bootstrap
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.interface import Cause, LogError, Member, Outcome, Refusal
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.replica.identity import FILE, ClusterIdentity
from wgmap_cluster.state.commands import encode
from wgmap_cluster.state.machine import Machine

Members = tuple[Member, ...]


def make(directory: Path) -> None:
    directory.mkdir(exist_ok=True)


async def start(name: str, members: Members, directory: Path) -> tuple[RaftLog, Machine]:
    make(directory)
    machine = Machine()
    identity = ClusterIdentity(machine, directory)
    log = RaftLog(name, members, directory, machine, cluster_id=identity)
    await log.start()
    return log, machine


async def founded(members: Members, base: Path, cluster_id: bytes, *names: str) -> list[RaftLog]:
    make(base)
    started = [await start(name, members, base / name) for name in names]
    data = encode(replace(bootstrap(), cluster_id=cluster_id))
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
        back, machine = await start("ms3", members, tmp_path / "old" / "ms3")
        stack.push_async_callback(back.stop)
        await eventually(lambda: caplog.text.count("ms3 belongs to another cluster") > 3)
        assert not any(log.status().others["ms3"].connected for log in new)
        foreign = Refusal(Cause.OTHER_CLUSTER, "ms3")
        await eventually(lambda: new[0].status().others["ms3"].refusal == foreign)
        await eventually(lambda: back.status().others["ms1"].refusal == foreign)
        assert (await new[0].propose(b"\1still there", TIMEOUT_S)).outcome is Outcome.APPLIED
        await back.stop()
        fresh, machine = await start("ms3", members, tmp_path / "new" / "ms3")
        stack.push_async_callback(fresh.stop)
        await eventually(lambda: machine.state.cluster.id == b"n" * 16)


async def test_what_the_log_says_counts_and_is_known_before_it_says_so(tmp_path: Path) -> None:
    (tmp_path / FILE).write_text((b"o" * 16).hex())
    machine = Machine()
    identity = ClusterIdentity(machine, tmp_path)
    assert identity() == b"o" * 16
    keeping = asyncio.create_task(identity.run())
    machine.apply(1, encode(bootstrap()))
    assert identity() == b"c" * 16
    await eventually(lambda: ClusterIdentity(Machine(), tmp_path)() == b"c" * 16)
    keeping.cancel()


@pytest.mark.parametrize("content", ["", "xyz", "00"])
def test_a_damaged_file_is_named(tmp_path: Path, content: str) -> None:
    (tmp_path / FILE).write_text(content)
    with pytest.raises(LogError, match=FILE):
        ClusterIdentity(Machine(), tmp_path)
