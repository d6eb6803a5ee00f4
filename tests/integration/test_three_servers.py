"""Admin operations on three real servers: any of them serves one, and any may fail meanwhile."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from support.builders import state_machine
from support.builders.admin_cluster import config
from support.builders.deciders import RunningDeciders
from support.builders.raft_cluster import found_together, loopback_members
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import prefix_from_bytes
from wgmap.errors import ChangedError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api.peers import Enrolment, Import, PeerChange
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.api.route import Chunks
from wgmap_cluster.admin.backup import Head, read
from wgmap_cluster.log.interface import Outcome
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.replica.decider import Decider
from wgmap_cluster.state.commands import Origin, encode
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.notes import ServerNote

WHO = Origin("ms1", "root", "now")


@dataclass
class Trio:
    """Three servers with their admin APIs, by name."""

    machines: dict[str, Machine] = field(default_factory=dict)
    logs: dict[str, RaftLog] = field(default_factory=dict)
    apis: dict[str, AdminApi] = field(default_factory=dict)
    deciders: RunningDeciders = field(default_factory=RunningDeciders)

    async def start(self, base: Path) -> None:
        members = loopback_members(3)
        for member in members:
            directory = base / member.name
            make(directory)
            machine = self.machines[member.name] = Machine()
            found_together(directory, members)
            log = self.logs[member.name] = RaftLog(member.name, members, directory, machine)
            decider = self.deciders.start(member.name, machine, log)
            self.apis[member.name] = _api(member.name, machine, decider, log)
            await log.start()
        proposal = await self.deciders[await self.leader()].submit(
            encode(state_machine.bootstrap()), TIMEOUT_S
        )
        assert proposal.outcome is Outcome.APPLIED

    async def leader(self) -> str:
        """Wait until the running servers agree on a leader. It can change on a busy machine."""

        def agreed() -> str:
            leaders = {log.status().leader for log in self.logs.values()}
            return leaders.pop() or "" if len(leaders) == 1 else ""

        await eventually(lambda: agreed() in self.logs)
        return agreed()

    async def follower(self) -> str:
        leader = await self.leader()
        return next(name for name in self.logs if name != leader)

    async def stop(self, *names: str) -> None:
        for name in names or list(self.logs):
            await self.deciders.stop(name)
            await self.logs.pop(name).stop()

    async def agree(self) -> None:
        """Wait until the running servers have the same rows."""

        def tables() -> list[object]:
            return [self.machines[n].state.tables for n in self.logs]

        await eventually(lambda: all(each == tables()[0] for each in tables()))


def make(directory: Path) -> None:
    directory.mkdir(parents=True)


def _api(name: str, machine: Machine, decider: Decider, log: RaftLog) -> AdminApi:
    return AdminApi(
        config(name, 1.0), machine, decider, log, lambda: ServerNote(machine.index, True, None)
    )


@pytest.fixture
async def trio(tmp_path: Path) -> AsyncIterator[Trio]:
    trio = Trio()
    await trio.start(tmp_path / "first")
    yield trio
    await trio.stop()


@pytest.fixture
async def other(tmp_path: Path) -> AsyncIterator[Trio]:
    trio = Trio()
    await trio.start(tmp_path / "second")
    yield trio
    await trio.stop()


def enrolments(count: int) -> list[Enrolment]:
    return [
        Enrolment(
            name=f"p{n}",
            prefixes=(prefix_from_bytes(bytes((32, 10, 66, n >> 8, n & 255))),),
            control_key=PublicKey(n.to_bytes(4) + b"k" * 28),
        )
        for n in range(count)
    ]


async def imported(trio: Trio, name: str, count: int) -> None:
    """Import peers in batches. Like an operator, repeat a batch that an election has dropped."""
    many = enrolments(count)
    for start in range(0, count, 100):
        batch = Import(peers=tuple(many[start : start + 100]))
        while True:
            try:
                await trio.apis[name].peers.import_peers(batch, WHO)
                break
            except UnavailableError:
                await trio.leader()


async def backup_of(api: AdminApi) -> list[bytes]:
    return [chunk async for chunk in api.backups.take_backup(WHO)]


async def body(chunks: list[bytes], *revoked: str, half: asyncio.Event | None = None) -> Chunks:
    """Yield the body of a restore request; ``half`` is set before its middle chunk."""
    yield json.dumps({"digest": "d" * 64, "revoke": revoked}).encode() + b"\n"
    for number, chunk in enumerate(chunks):
        if number == len(chunks) // 2 and half is not None:
            half.set()
        yield chunk


async def test_a_backup_from_a_follower_has_all_writes_that_the_leader_acknowledged(
    trio: Trio,
) -> None:
    await imported(trio, await trio.leader(), 300)
    backup = await backup_of(trio.apis[await trio.follower()])
    assert sum(chunk.count(b"\xa4p299") for chunk in backup) > 0


async def test_a_follower_without_a_quorum_reports_no_leader(trio: Trio) -> None:
    last = await trio.follower()
    await trio.stop(*(name for name in list(trio.logs) if name != last))
    await eventually(
        lambda: trio.apis[last].status.show_status()["health"]["state"] == "unavailable"
    )


@pytest.mark.guarantee
async def test_a_backup_without_a_quorum_is_not_confirmed(trio: Trio) -> None:
    last = await trio.follower()
    await imported(trio, last, 3)
    await trio.stop(*(name for name in list(trio.logs) if name != last))
    chunks = await backup_of(trio.apis[last])
    head, *_ = read(chunks)
    assert isinstance(head, Head)
    assert (head.confirmed, head.index) == (False, trio.machines[last].index)


@pytest.mark.slow
async def test_a_restore_survives_the_death_of_the_leader(trio: Trio, other: Trio) -> None:
    await imported(trio, await trio.follower(), 2000)
    backup = await backup_of(trio.apis[await trio.follower()])
    via = await other.follower()
    doomed = await other.leader()
    half = asyncio.Event()
    archive = other.apis[via].backups
    restoring = asyncio.create_task(
        archive.restore(body(backup, "p7", half=half), Origin(via, "root", "now"))
    )
    await half.wait()
    await other.stop(doomed)
    view = await restoring
    assert (view["peers"], view["revoked"]) == (1999, ["p7"])
    await other.agree()
    state = other.machines[via].state
    assert state.names == trio.machines[await trio.leader()].state.names
    assert state.peers[state.names[DEFAULT_TENANT]["p7"]].revoked
    rows = list(other.apis[await other.leader()].audit_trail.list_audit(limit=1))
    assert [(row["action"], row["server"]) for row in rows] == [("restore", via)]


@pytest.mark.guarantee
async def test_two_concurrent_restores_of_one_backup_succeed_and_are_audited_once(
    trio: Trio, other: Trio
) -> None:
    await imported(trio, await trio.leader(), 1000)
    backup = await backup_of(trio.apis[await trio.leader()])
    names = [await other.leader(), await other.follower()]
    views = await asyncio.gather(*(other.apis[n].backups.restore(body(backup), WHO) for n in names))
    assert [view["peers"] for view in views] == [1000, 1000]
    await other.agree()
    actions = [row["action"] for row in other.apis[names[0]].audit_trail.list_audit(limit=2)]
    assert actions == ["backup", "restore"], "it is restored once"


@pytest.mark.guarantee
async def test_only_one_of_several_concurrent_conditional_changes_succeeds(trio: Trio) -> None:
    await imported(trio, await trio.leader(), 1)
    leader = trio.apis[await trio.leader()]
    revision = leader.peers.show_peer("p0")["revision"]

    async def change(name: str, limit: int) -> bool:
        try:
            await trio.apis[name].peers.set_peer("p0", PeerChange(limit=limit), WHO, revision)
        except ChangedError:
            return False
        return True

    done = await asyncio.gather(*(change(name, n + 2) for n, name in enumerate(trio.logs)))
    assert sorted(done) == [False, False, True]
    await trio.agree()
