"""The etcd engine of the log under real failures of etcd; see also test_log_contract.py."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from aetcd import rpc

from support.builders.etcd_cluster import CLUSTER_ID, Cluster
from support.waiting import eventually
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_cluster.log.etcd import diagnosis, keys, position
from wgmap_cluster.log.etcd.client import Client, Connection, EtcdError, Status
from wgmap_cluster.log.etcd.keys import Keys
from wgmap_cluster.log.etcd.position import Position
from wgmap_cluster.log.etcd.watcher import Watcher
from wgmap_cluster.log.interface import Outcome

LOST = "etcd was restored, emptied or edited"


@pytest.fixture(scope="module")
def shared_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster.on_loopback(tmp_path_factory.mktemp("etcd"), members=1) as etcd:
        yield etcd


@pytest.fixture(scope="module")
def three_members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster.on_loopback(tmp_path_factory.mktemp("etcd")) as etcd:
        yield etcd


@asynccontextmanager
async def running(base: Path, etcd: EtcdCluster) -> AsyncIterator[Cluster]:
    cluster = Cluster(base, 2, etcd)
    await cluster.found()
    await cluster.start()
    try:
        await cluster.leader()
        yield cluster
        assert not cluster.failures
    finally:
        await cluster.stop()


@pytest.fixture
async def two(
    tmp_path: Path, shared_etcd: EtcdCluster, patient_etcd_client: None
) -> AsyncIterator[Cluster]:
    async with running(tmp_path, shared_etcd) as cluster:
        yield cluster


@pytest.fixture
async def two_on_three(
    tmp_path: Path, three_members: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(diagnosis, "PROBE_INTERVAL_S", 0.2)
    await asyncio.to_thread(three_members.start)
    async with running(tmp_path, three_members) as cluster:
        yield cluster


@asynccontextmanager
async def writing(cluster: Cluster) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Let all servers write during the block, and check the outcomes against the log afterwards.

    The block gets a function that waits until every server has had further writes acknowledged.
    """
    outcomes: dict[bytes, Outcome] = {}
    acknowledged = dict.fromkeys(cluster.logs, 0)

    async def write(name: str) -> None:
        for number in itertools.count():
            command = f"{name} {number}".encode()
            outcomes[command] = Outcome.UNKNOWN
            outcomes[command] = (await cluster.logs[name].propose(command, 1.5)).outcome
            acknowledged[name] += outcomes[command] is Outcome.APPLIED
            await asyncio.sleep(0.01)

    async def progress() -> None:
        before = dict(acknowledged)
        await eventually(lambda: all(acknowledged[name] > before[name] + 3 for name in before))

    async with asyncio.TaskGroup() as tasks:
        writers = [tasks.create_task(write(name)) for name in cluster.logs]
        await progress()
        yield progress
        await progress()
        for writer in writers:
            writer.cancel()
    # A server writes one entry at a time, so after these no earlier write is under way.
    for name in cluster.logs:
        await cluster.commit(name, b"end")
    await cluster.settled()
    first, *others = (machine.commands for machine in cluster.machines.values())
    assert all(commands == first for commands in others)
    for command, outcome in outcomes.items():
        allowed = {Outcome.APPLIED: {1}, Outcome.NOT_APPLIED: {0}, Outcome.UNKNOWN: {0, 1}}
        assert first.count(command) in allowed[outcome], (command, outcome)


@pytest.mark.guarantee
@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "freeze"])
async def test_writes_continue_when_the_etcd_leader_fails(two_on_three: Cluster, how: str) -> None:
    cluster = two_on_three
    member = await asyncio.to_thread(cluster.etcd.leader)
    async with writing(cluster) as progress:
        getattr(member, how)()
        try:
            await progress()
            await eventually(lambda: f"etcd at {member.endpoint}, or" in cluster.problems("ms1"))
        finally:
            member.thaw()
        await asyncio.to_thread(cluster.etcd.start)
    await eventually(lambda: not cluster.problems("ms1"))


@pytest.mark.guarantee
@pytest.mark.slow
async def test_the_log_recovers_after_all_etcd_members_are_killed_and_restarted(
    two_on_three: Cluster,
) -> None:
    cluster = two_on_three
    async with writing(cluster):
        cluster.etcd.stop()
        await eventually(lambda: "start a majority of etcd's members" in cluster.problems("ms2"))
        assert cluster.logs["ms2"].status().leader is None
        assert await cluster.logs["ms2"].read_barrier(0.2) is None
        await asyncio.to_thread(cluster.etcd.start)
    await eventually(lambda: not cluster.problems("ms2"))


async def test_a_write_whose_answer_is_lost_is_applied_once(
    two: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    transact = Connection.transact
    attempts: list[bool] = []

    async def lose_first_answer(connection: Connection, request: Any, timeout_s: float) -> Any:
        is_the_entry = b"precious" in request.SerializeToString()
        if is_the_entry and not attempts:
            # Without its watch, the server cannot learn the outcome before it repeats the write.
            monkeypatch.setattr(Watcher, "_on_events", ignore_events)
        response = await transact(connection, request, timeout_s)
        if is_the_entry:
            attempts.append(response.succeeded)
            if len(attempts) == 1:
                raise EtcdError(connection.endpoint, Status.ABORTED, "the answer is lost")
            monkeypatch.undo()
        return response

    async def ignore_events(*_: object) -> None:
        pass

    async def no_listing(*_: object) -> None:
        await eventually(lambda: len(attempts) == 2)
        raise EtcdError(two.settings.members[0], Status.UNAVAILABLE, "not yet")

    monkeypatch.setattr(Connection, "transact", lose_first_answer)
    monkeypatch.setattr(Watcher, "_list", no_listing)
    await two.commit("ms1", b"precious")
    await two.settled()
    assert attempts == [True, False]
    assert [machine.commands for machine in two.machines.values()] == [[b"precious"]] * 2


async def test_a_delayed_write_is_refused_once_its_first_copy_is_deleted(
    two: Cluster,
) -> None:
    layout = Keys(two.prefix, CLUSTER_ID)
    request = layout.append(keys.new_entry_key(0), [b"once"], Position())
    client = Client(two.settings)
    try:
        assert (await client.transact(request)).succeeded
        await two.compact()
        assert not await two.ctl("get", "--prefix", f"{two.prefix}log/")
        assert not (await client.transact(request)).succeeded
    finally:
        await client.close()
    await two.settled()
    assert two.machines["ms2"].commands == [b"once"]


@pytest.mark.parametrize("dropped", ["head", "log/", ""], ids=["head", "entry", "both"])
async def test_an_entry_that_the_etcd_watch_drops_is_still_applied(
    two: Cluster, monkeypatch: pytest.MonkeyPatch, dropped: str
) -> None:
    on_events = Watcher._on_events
    victim = two.machines["ms2"]

    async def drop(watcher: Watcher, events: Sequence[rpc.Event]) -> None:
        if watcher._machine is victim:
            prefix = (two.prefix + dropped).encode()
            events = [e for e in events if b"/note/" in e.kv.key or not e.kv.key.startswith(prefix)]
        await on_events(watcher, events)

    monkeypatch.setattr(Watcher, "_on_events", drop)
    await two.commit("ms1", b"one")
    assert await two.logs["ms2"].read_barrier() == 1
    assert victim.commands == [b"one"]


@pytest.mark.guarantee
async def test_a_server_with_a_lagging_etcd_watch_reads_the_log_directly(
    two: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_events = Watcher._on_events
    victim = two.machines["ms2"]

    async def lag(watcher: Watcher, events: Sequence[rpc.Event]) -> None:
        if watcher._machine is victim:
            await asyncio.Event().wait()
        await on_events(watcher, events)

    assert await two.logs["ms2"].read_barrier(10.0) == 0
    monkeypatch.setattr(Watcher, "_on_events", lag)
    await two.commit("ms1", b"one")
    # Only a barrier that follows one that has timed out notices the lag.
    await eventually(lambda: two.logs["ms2"].read_barrier(1.0))
    assert victim.commands == [b"one"]


@pytest.mark.guarantee
@pytest.mark.parametrize("with_snapshots", [False, True], ids=["entries", "snapshot"])
async def test_a_server_rereads_the_log_when_its_watch_falls_behind_a_compaction(
    two: Cluster, monkeypatch: pytest.MonkeyPatch, with_snapshots: bool
) -> None:
    await two.commit("ms2", b"before")
    late = two.logs.pop("ms2")
    watcher = late._watcher
    watch = watcher._client.watch
    is_compacted = asyncio.Event()

    async def delayed_watch(request: rpc.WatchCreateRequest) -> Any:
        await is_compacted.wait()
        async for events in watch(request):
            yield events

    monkeypatch.setattr("wgmap_cluster.log.etcd.watcher.SILENCE_S", 60.0)
    monkeypatch.setattr(watcher._client, "watch", delayed_watch)
    listings = late.stats()["etcd_listings"]
    watcher.list_again()
    await eventually(lambda: late.stats()["etcd_listings"] > listings and watcher.is_current)
    await two.commit("ms1", b"meanwhile")
    if with_snapshots:
        await two.compact()
    await two.commit("ms1", b"last")
    await asyncio.to_thread(two.etcd.compact)
    two.logs["ms2"] = late
    is_compacted.set()
    await eventually(lambda: two.machines["ms2"].commands == [b"before", b"meanwhile", b"last"])
    assert late.stats()["snapshots_installed"] == with_snapshots


@pytest.mark.guarantee
async def test_only_one_of_two_concurrent_snapshots_succeeds_and_no_stale_chunks_remain(
    two: Cluster,
) -> None:
    await asyncio.gather(*(two.commit("ms1", b"%d" % number) for number in range(600)))
    await two.settled()
    results = await asyncio.gather(*(log.take_snapshot() for log in two.logs.values()))
    assert sorted(results) == [False, True]
    chunks = (await two.ctl("get", "--prefix", "--keys-only", f"{two.prefix}snapshots/")).split()
    assert len(chunks) == 600 // 50
    await two.stop("ms2")
    await two.start("ms2")
    await two.settled()
    assert two.logs["ms2"].stats()["snapshots_installed"] == 1
    assert two.machines["ms2"].commands == two.machines["ms1"].commands


async def test_a_long_log_is_read_in_parts_and_a_timeout_repeats_only_one_part(
    two: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await two.stop("ms2")
    await two.commit("ms1", b"x" * 1000)
    assert await two.logs["ms1"].take_snapshot()
    await two.commit("ms1", *(b"%d" % number for number in range(40)))
    monkeypatch.setattr(keys, "SNAPSHOT_BYTES_PER_RANGE", 200)
    transact = Connection.transact
    part_sizes: list[int] = []
    timed_out = set[bytes]()

    async def time_out_once(
        connection: Connection, request: rpc.TxnRequest, timeout_s: float
    ) -> rpc.TxnResponse:
        read = request.success[0].request_range
        if read.min_mod_revision and len(timed_out) < 2 and read.key not in timed_out:
            timed_out.add(read.key)
            raise EtcdError(connection.endpoint, Status.DEADLINE_EXCEEDED, "too slow")
        response = await transact(connection, request, timeout_s)
        if read.min_mod_revision:
            part_sizes.append(len(keys.pairs_of(response)))
        return response

    monkeypatch.setattr(Connection, "transact", time_out_once)
    await two.start("ms2")
    await two.settled()

    assert two.machines["ms2"].commands == two.machines["ms1"].commands
    assert two.logs["ms2"].stats()["etcd_listings"] == 1
    assert max(part_sizes) < sum(part_sizes) == 40


async def test_the_leader_takes_a_snapshot_when_the_log_has_grown(two: Cluster) -> None:
    two.logs["ms1"]._snapshot_bytes = 1000
    await two.commit("ms2", b"x" * 1000)
    await eventually(lambda: two.logs["ms2"].stats()["snapshot_bytes"] > 1000)
    assert two.logs["ms2"].stats()["log_bytes"] == 0


@pytest.mark.guarantee
async def test_a_removed_server_applies_and_writes_nothing_more(two: Cluster) -> None:
    two.names.remove("ms2")
    await two.commit("ms1", b"the removal", b"a secret")
    removed = two.logs["ms2"]
    await eventually(lambda: removed.status().removed)
    assert b"a secret" not in two.machines["ms2"].commands
    assert await removed.read_barrier(0.1) is None
    assert (await removed.propose(b"x")).outcome is Outcome.NOT_APPLIED


async def list_with_stale_answers(cluster: Cluster, name: str, stale: list[keys.Summary]) -> None:
    """Make a server reread the log from stale etcd responses, and wait for its new watch."""
    watcher = cluster.logs[name]._watcher
    read_summary = watcher._read_summary

    async def read() -> keys.Summary:
        return stale.pop() if stale else await read_summary()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watcher, "_read_summary", read)
        watcher.list_again()
        await eventually(lambda: not stale and (watcher.is_current or watcher.loss))


@pytest.mark.guarantee
async def test_stale_etcd_responses_do_not_stop_a_server(two: Cluster) -> None:
    stale = await two.logs["ms2"]._watcher._read_summary()
    await two.commit("ms2", b"one")
    await list_with_stale_answers(two, "ms2", 3 * [stale])
    for name in two.logs:
        await two.commit(name, b"on it goes")


@pytest.mark.guarantee
async def test_a_request_that_a_watch_delivers_again_is_handled_once(two: Cluster) -> None:
    handled = list[bytes]()

    async def answer(request: bytes) -> bytes:
        handled.append(request)
        return b"done"

    two.logs["ms2"].on_asked(answer)
    stale = await two.logs["ms2"]._watcher._read_summary()
    await two.logs["ms1"].ask("ms2", b"first")
    await list_with_stale_answers(two, "ms2", [stale])
    await two.logs["ms1"].ask("ms2", b"second")
    assert handled == [b"first", b"second"]


@pytest.mark.guarantee
async def test_a_corrupt_saved_log_position_does_not_stop_a_server(two: Cluster) -> None:
    await two.commit("ms2", b"one")
    await two.stop("ms2")
    path = two.base / "ms2" / position.NAME
    assert '"entries":2' in path.read_text()
    path.write_text(path.read_text().replace('"entries":2', '"entries":7'))
    await two.start("ms2")
    await two.commit("ms2", b"two")


async def test_an_unreadable_entry_stops_the_servers_but_is_not_recorded_as_data_loss(
    two: Cluster,
) -> None:
    log = two.logs["ms1"]
    request = log._keys.append(keys.new_entry_key(0), [], log._watcher.position)
    request.success[-1].request_put.value = b"of another format"
    await log._client.transact(request)
    await eventually(lambda: len(two.failures) == 2)
    assert all("entry 1 of the log" in str(two.failures.pop(name)) for name in two.logs)
    assert not await two.ctl("get", f"{two.prefix}lost")


@pytest.mark.slow
async def test_a_server_that_can_write_but_receives_no_messages_loses_the_leadership(
    two: Cluster,
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(two.logs["ms1"], "on_message", lambda *_: None)
        await eventually(lambda: two.logs["ms2"].status().leader == "ms2")
    await eventually(lambda: two.logs["ms2"].status().leader == "ms1")


async def require_frozen(cluster: Cluster, name: str, commands: list[bytes]) -> None:
    await eventually(lambda: LOST in cluster.problems(name))
    log = cluster.logs[name]
    assert await log.read_barrier(0.1) is None
    assert (await log.propose(b"refused")).outcome is Outcome.NOT_APPLIED
    assert log.status().leader is None
    assert cluster.machines[name].commands == commands


@pytest.mark.guarantee
async def test_servers_keep_their_state_when_the_prefix_is_deleted_or_reused(two: Cluster) -> None:
    await two.commit("ms1", b"kept")
    await two.settled()
    await two.ctl("del", "--prefix", two.prefix)
    await two.logs["ms1"].read_barrier(0.5)
    await require_frozen(two, "ms1", [b"kept"])
    assert not await two.ctl("get", "--prefix", two.prefix), "nothing is written"
    await two.found(b"another-cluster!")
    await eventually(lambda: "another cluster" in two.problems("ms2"))
    await require_frozen(two, "ms2", [b"kept"])


@pytest.mark.guarantee
@pytest.mark.slow
async def test_servers_keep_their_state_when_etcd_is_emptied(two: Cluster) -> None:
    await two.commit("ms1", b"kept")
    await two.settled()
    await asyncio.to_thread(two.etcd.empty)
    for name in two.logs:
        await require_frozen(two, name, [b"kept"])


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_restored_etcd_stops_all_servers_until_the_right_data_is_back(
    two: Cluster, tmp_path: Path
) -> None:
    await two.commit("ms2", b"old")
    await two.stop("ms2")  # It never receives the entries that the restore loses.
    await asyncio.to_thread(two.etcd.save_snapshot, tmp_path / "old")
    await two.commit("ms1", b"new")
    await asyncio.to_thread(two.etcd.save_snapshot, tmp_path / "new")

    await asyncio.to_thread(two.etcd.restore_snapshot, tmp_path / "old")
    await require_frozen(two, "ms1", [b"old", b"new"])
    await eventually(lambda: two.ctl("get", f"{two.prefix}lost"))
    await two.start("ms2")
    await require_frozen(two, "ms2", [b"old"])

    await asyncio.to_thread(two.etcd.restore_snapshot, tmp_path / "new")
    await two.settled()
    await two.commit("ms2", b"on it goes")
    assert two.machines["ms2"].commands == [b"old", b"new", b"on it goes"]


@pytest.mark.slow
async def test_a_restarted_server_detects_lost_entries_whose_indices_were_reused(
    two: Cluster, tmp_path: Path
) -> None:
    await two.stop("ms2")
    await asyncio.to_thread(two.etcd.save_snapshot, tmp_path / "old")
    await two.commit("ms1", b"lost")
    await two.stop("ms1")
    await asyncio.to_thread(two.etcd.restore_snapshot, tmp_path / "old")
    await two.start("ms2")
    await two.commit("ms2", b"one", b"two")
    await two.start("ms1")
    await eventually(lambda: "lacks entry 2" in two.problems("ms1"))
    await require_frozen(two, "ms2", [b"one", b"two"])


@pytest.mark.slow
async def test_a_full_etcd_storage_quota_stops_writes_but_not_reads(tmp_path: Path) -> None:
    flags = [f"--quota-backend-bytes={2 * 1024 * 1024}"]
    with EtcdCluster.on_loopback(tmp_path / "etcd", 1, flags) as etcd:
        async with running(tmp_path, etcd) as two, writing(two):
            while await _has_room(etcd):
                pass
            await eventually(lambda: "etcd's quota is full" in two.problems("ms1"))
            assert await two.logs["ms1"].read_barrier() is not None
            assert "space exceeded" in (await two.logs["ms1"].propose(b"full", 0.5)).reason
            # Follow the advice in the problem's message:
            await two.ctl("del", "filler")
            await asyncio.to_thread(etcd.compact)
            await two.ctl("defrag")
            await two.ctl("alarm", "disarm")


async def _has_room(etcd: EtcdCluster) -> bool:
    try:
        await asyncio.to_thread(etcd.ctl, "put", "filler", text="x" * 256 * 1024)
    except LabError as error:
        assert "space exceeded" in str(error)  # noqa: PT017  # It ends a loop.
        return False
    return True


@pytest.mark.slow
async def test_an_expired_certificate_is_reported_and_its_renewal_needs_no_restart(
    two: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis, "PROBE_INTERVAL_S", 0.2)
    try:
        two.etcd.issue_certificate(datetime.now(UTC) + timedelta(days=2))
        await eventually(lambda: "the certificate for etcd expires on" in two.problems("ms1"))
        await two.commit("ms1", b"before")
        two.etcd.issue_certificate(datetime.now(UTC) - timedelta(minutes=1))
        two.etcd.stop()  # An open connection outlives its certificate.
        await asyncio.to_thread(two.etcd.start)
        await eventually(lambda: two.logs["ms1"].status().leader is None)
        await eventually(lambda: "the certificate for etcd has expired" in two.problems("ms1"))
        assert await two.logs["ms1"].read_barrier(0.5) is None
    finally:
        two.etcd.issue_certificate()
    await two.commit("ms1", b"after")
    await eventually(lambda: not two.problems("ms1"))


async def test_missing_permissions_of_the_etcd_user_are_reported(
    tmp_path: Path, shared_etcd: EtcdCluster
) -> None:
    cluster = Cluster(tmp_path, 1, shared_etcd)
    cluster.settings = cluster.settings.model_copy(update={"prefix": "/other/"})
    await cluster.start()
    try:
        await eventually(lambda: "permission denied" in cluster.problems("ms1"))
        assert "the right to read and write below /other/" in cluster.problems("ms1")
    finally:
        await cluster.stop()


@pytest.mark.guarantee
async def test_a_write_that_races_with_a_change_of_etcd_users_is_retried(
    two: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Inject etcd's error for an outdated auth revision, because the real race is rare."""
    transact = Connection.transact
    errors = ["etcdserver: revision of auth store is old"]

    async def overtaken(
        connection: Connection, request: rpc.TxnRequest, timeout_s: float
    ) -> rpc.TxnResponse:
        if errors and "overtaken" in str(request):
            raise EtcdError(connection.endpoint, Status.INVALID_ARGUMENT, errors.pop())
        return await transact(connection, request, timeout_s)

    monkeypatch.setattr(Connection, "transact", overtaken)
    proposal = await two.logs["ms1"].propose(b"overtaken", 10.0)
    assert (proposal.outcome, errors) == (Outcome.APPLIED, [])
