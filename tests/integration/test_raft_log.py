"""Features that only the embedded Raft log has, on loopback; see also test_log_contract.py."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import msgpack
import pytest

from support.builders.log_cluster import ListMachine
from support.builders.raft_cluster import (
    Cluster,
    PatientLog,
    found_together,
    loopback_members,
)
from support.ports import free_port
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.interface import Cause, LogError, Outcome, Refusal
from wgmap_cluster.log.raft.disk import Disk, OutFile
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.log.raft.transport import REFUSAL_PREFIX, MeshTransport
from wgmap_cluster.log.voters import Member, VoterChangeError


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path, 3)
    await cluster.start()
    await cluster.leader()
    yield cluster
    await cluster.stop()


@pytest.mark.parametrize("name", ["ms1", "ms3"], ids=["it listens", "it dials"])
async def test_both_servers_report_a_connection_refused_because_of_a_wiped_disk(
    three: Cluster, name: str
) -> None:
    witness = three.logs["ms2"]
    await eventually(lambda: witness.status().others[name].connected)
    await three.stop(name)
    for file in (three.base / name).iterdir():
        file.unlink()
    await three.start(name)
    wiped = Refusal(Cause.WIPED, name)
    await eventually(lambda: witness.status().others[name].refusal == wiped)
    await eventually(lambda: three.logs[name].status().others["ms2"].refusal == wiped)


async def test_a_removed_server_reports_its_removal_until_it_is_added_again(three: Cluster) -> None:
    leader = await three.leader()
    member = next(member for member in three.members if three.logs[member.name] is not leader)
    name = member.name
    await three.settled()
    assert (await leader.remove_member(name)).outcome is Outcome.APPLIED
    await eventually(lambda: three.logs[name].status().removed)
    await three.stop(name)
    await three.start(name)
    assert [other for other, log in three.logs.items() if log.status().removed] == [name]
    assert (await leader.add_member(member)).outcome is Outcome.APPLIED
    assert await three.logs[name].read_barrier() is not None
    assert not three.logs[name].status().removed
    await three.stop(name)
    await three.start(name)
    assert not three.logs[name].status().removed


@pytest.mark.guarantee
async def test_a_server_with_a_wiped_disk_rejoins_only_as_a_new_member(
    three: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await three.leader()
    name = next(name for name, log in three.logs.items() if log is not leader)
    other = next(n for n, log in three.logs.items() if log is not leader and n != name)
    assert (await leader.propose(b"kept")).outcome is Outcome.APPLIED
    await three.settled()
    await three.stop(name)
    for file in (three.base / name).iterdir():
        file.unlink()
    await three.start(name)
    await eventually(lambda: f"{name} has an empty or replaced disk" in caplog.text)
    assert not leader.status().others[name].connected
    assert (await leader.remove_member(name)).outcome is Outcome.APPLIED
    member = next(member for member in three.members if member.name == name)
    assert (await three.logs[other].add_member(member)).outcome is Outcome.APPLIED
    await three.settled()
    assert three.machines[name].commands == [b"kept"]
    assert not three.logs[name].status().removed, "it has only replayed its predecessor's removal"


async def test_log_statistics_report_leadership_indices_and_fsync_time(three: Cluster) -> None:
    leader = await three.leader()
    follower = three.follower()
    before = leader.stats()
    fsync_s = leader.histograms()["fsync"]["sum_s"]
    for number in range(10):
        assert (await follower.propose(b"%d" % number)).outcome is Outcome.APPLIED
    assert await leader.read_barrier() is not None
    await three.settled()
    after = leader.stats()
    assert (after["is_leader"], follower.stats()["is_leader"]) == (1, 0)
    assert (
        after["commit_index"]
        == after["applied_index"]
        == after["last_index"]
        == before["last_index"] + 10
    )
    assert leader.histograms()["fsync"]["sum_s"] > fsync_s
    assert (after["reads.confirmed"], after["elections_won"], after["connected_servers"]) == (
        1,
        1,
        2,
    )
    assert after["term"] == leader.status().term
    assert follower.stats()["proposals.applied"] == 10
    assert {name for name in after if name.startswith("follower_lag.")} == {
        f"follower_lag.{name}" for name, log in three.logs.items() if log is not leader
    }
    await eventually(lambda: not any(v for k, v in leader.stats().items() if "lag" in k))
    leader.take_snapshot()
    await eventually(lambda: leader.stats()["snapshot_index"] == after["applied_index"])
    await leader.stop()
    assert leader.stats() == {}


async def test_a_malformed_frame_only_closes_its_connection(
    three: Cluster,
) -> None:
    """A server with a bug or a wrong version must not crash the others."""
    leader = await three.leader()
    follower = three.follower()
    name = next(name for name, log in three.logs.items() if log is leader)
    assert isinstance(follower._transport, MeshTransport)
    connection = follower._transport._connections[name]
    connection.send(b"\xc1 no message")
    connection.flush()
    await eventually(lambda: leader.stats().get("malformed_frames") == 1)
    await eventually(lambda: leader.stats()["connected_servers"] == 2)
    assert (await follower.propose(b"x")).outcome is Outcome.APPLIED
    assert three.failures == {}


@pytest.mark.guarantee
async def test_leadership_is_handed_over_without_losing_a_proposal(three: Cluster) -> None:
    leader = await three.leader()
    handing = asyncio.ensure_future(three.follower().hand_over())  # any server can ask
    done = await asyncio.gather(*(three.follower().propose(b"%d" % n) for n in range(50)))
    assert {proposal.outcome for proposal in done} == {Outcome.APPLIED}
    assert await three.leader() is three.logs[await handing] is not leader


async def test_leadership_is_transferred_to_the_requested_server(three: Cluster) -> None:
    leader = await three.leader()
    name = next(name for name, log in three.logs.items() if log is not leader)
    assert await leader.hand_over(name) == name
    assert await leader.hand_over(name) == name  # it leads already
    with pytest.raises(VoterChangeError, match="ms9 is not connected"):
        await leader.hand_over("ms9", deadline_s=0.3)


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("versions", "further", "talks", "too_old"),
    [
        ([2, 2], [], True, None),
        ([2, 3], [], True, None),  # a later release that still supports our protocol version
        ([1, 7], ["what it adds"], True, None),
        ([3, 4], [], False, "ms1"),
        ([1, 1], [], False, "ms2"),
        (1, [], False, None),
        (["1", "1"], [], False, None),
    ],
)
async def test_servers_connect_only_if_they_share_a_protocol_version(
    versions: object, further: list[object], talks: bool, too_old: str | None, tmp_path: Path
) -> None:
    """During a rolling upgrade, either server may have the later version."""
    own, other = loopback_members(2)
    log = RaftLog(own.name, [own, other], tmp_path, ListMachine())
    await log.start()
    address, port = own.address.rsplit(":", 1)
    hello = msgpack.packb(["wgmap-raft", versions, other.name, own.name, bytes(8), *further])
    reader, writer = await asyncio.open_connection(address, int(port))
    writer.write(len(hello).to_bytes(4, "little") + hello)
    answered = b""
    with contextlib.suppress(ConnectionError):
        answered = await asyncio.wait_for(reader.read(100), TIMEOUT_S)
    assert (b"wgmap-raft" in answered) == talks
    assert (REFUSAL_PREFIX in answered) == (too_old is not None)
    refusal = None if too_old is None else Refusal(Cause.TOO_OLD, too_old)
    assert log.status().others[other.name].refusal == refusal
    assert log.status().others[other.name].connected == talks
    writer.close()
    await log.stop()


@pytest.mark.guarantee
async def test_a_connection_with_a_malformed_greeting_or_wrong_server_names_is_closed(
    three: Cluster,
) -> None:
    address, port = three.members[0].address.rsplit(":", 1)
    for greeting in (
        b"\x80\x04\x95garbage",
        msgpack.packb(["wgmap-raft", [2, 2], "ms9", "ms1", bytes(8)]),
        msgpack.packb(["wgmap-raft", [2, 2], "ms2", "ms3", bytes(8)]),
        msgpack.packb(["wgmap-raft", [2, 2], ["ms2"], "ms1", bytes(8)]),
        msgpack.packb("readonly"),
        bytes(5000),
    ):
        reader, writer = await asyncio.open_connection(address, int(port))
        writer.write(len(greeting).to_bytes(4, "little") + greeting)
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(100), TIMEOUT_S) == b""
        writer.close()
    leader = await three.leader()
    assert (await leader.propose(b"x")).outcome is Outcome.APPLIED
    assert set(leader.status().others) < {member.name for member in three.members}


class FullDisk(Disk):
    """A disk on which every fsync fails once ``full`` is set."""

    full = False

    def append(self, path: Path) -> OutFile:
        return FullFile(super().append(path), self)


class FullFile(OutFile):
    def __init__(self, file: OutFile, disk: FullDisk) -> None:
        self._file = file
        self._disk = disk

    def write(self, data: bytes) -> None:
        self._file.write(data)

    def sync(self) -> None:
        if self._disk.full:
            raise LogError("raft.wal: cannot sync: No space left on device")
        self._file.sync()

    def close(self) -> None:
        self._file.close()


@pytest.mark.guarantee
async def test_a_disk_failure_is_reported_once_and_ends_all_pending_proposals(
    tmp_path: Path,
) -> None:
    failures: list[LogError] = []
    disk = FullDisk()
    member = loopback_members(1)
    found_together(tmp_path, member)
    log = PatientLog("ms1", member, tmp_path, ListMachine(), disk=disk, on_fatal=failures.append)
    await log.start()
    assert (await log.propose(b"kept")).outcome is Outcome.APPLIED
    disk.full = True
    waiting = [asyncio.ensure_future(log.propose(b"x")) for _ in range(5)]
    assert {p.outcome for p in await asyncio.gather(*waiting)} == {Outcome.UNKNOWN}
    assert [str(failure) for failure in failures] == [
        "raft.wal: cannot sync: No space left on device"
    ]
    assert (await log.propose(b"y")).outcome is Outcome.NOT_APPLIED
    assert await log.read_barrier() is None
    with pytest.raises(LogError, match="No space left"):
        log.status()
    await log.stop()


async def test_ipv6_addresses_work(tmp_path: Path) -> None:
    port = free_port()
    members = [Member("ms1", f"[::1]:{port}")]
    found_together(tmp_path, members)
    log = PatientLog("ms1", members, tmp_path, ListMachine())
    await log.start()
    assert (await log.propose(b"x")).outcome is Outcome.APPLIED
    _, writer = await asyncio.open_connection("::1", port)
    writer.close()
    await log.stop()


@pytest.mark.parametrize("address", ["ms1.example:4343", "::1:4343", "10.0.0.1", "[10.0.0.1]:1"])
def test_a_member_address_must_be_an_ip_literal(address: str, tmp_path: Path) -> None:
    with pytest.raises(LogError, match="ms1"):
        RaftLog("ms1", [Member("ms1", address)], tmp_path, ListMachine())


async def test_a_server_reconnects_after_its_network_interface_was_missing(
    three: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failure to bind to the network interface must not end the reconnection loop."""
    leader = await three.leader()
    transport = three.logs["ms3"]._transport  # it connects to both others
    assert isinstance(transport, MeshTransport)
    attempts: list[str] = []

    def gone() -> socket.socket:
        attempts.append("one")
        raise LogError("cannot bind to mesh: No such device")

    with monkeypatch.context() as patch:
        patch.setattr(transport, "_socket", gone)
        for connection in list(transport._connections.values()):
            connection.abort("test")
        await eventually(lambda: len(attempts) >= 2)
    await eventually(lambda: all(o.connected for o in three.logs["ms3"].status().others.values()))
    assert (await leader.propose(b"x")).outcome is Outcome.APPLIED
    await three.settled()


async def test_a_request_ends_when_its_server_disconnects(three: Cluster) -> None:
    is_asked = asyncio.Event()

    async def never_answer(_request: bytes) -> bytes:
        is_asked.set()
        return await asyncio.Future()

    three.logs["ms2"].on_asked(never_answer)
    await eventually(lambda: three.logs["ms1"].status().others["ms2"].connected)
    asking = asyncio.create_task(three.logs["ms1"].ask("ms2", b"", 3600.0))
    await eventually(is_asked.is_set)
    await three.stop("ms2")
    await eventually(asking.done)
    assert asking.result() is None
