"""The contract of ``log.interface``. Every test runs on both engines, real Raft and real etcd."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from support.builders import etcd_cluster, raft_cluster
from support.builders.deciders import RunningDeciders
from support.builders.log_cluster import LogCluster
from support.builders.state_machine import ORIGIN, bootstrap, enrol
from support.waiting import TIMEOUT_S, eventually
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_cluster.log.interface import MAX_ENTRY_BYTES, CannotApplyError, Outcome
from wgmap_cluster.replica.forwarding import to_winner
from wgmap_cluster.state import rules
from wgmap_cluster.state.commands import Command, Done, Revoke, encode
from wgmap_cluster.state.machine import Machine

pytestmark = pytest.mark.guarantee

Servers: TypeAlias = LogCluster[Any]


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster.on_loopback(tmp_path_factory.mktemp("etcd"), members=1) as cluster:
        yield cluster


@pytest.fixture(params=["embedded", "etcd"])
async def unstarted(
    request: pytest.FixtureRequest, tmp_path: Path, patient_etcd_client: None
) -> AsyncIterator[Servers]:
    cluster: Servers
    if request.param == "etcd":
        cluster = etcd_cluster.Cluster(tmp_path, 3, request.getfixturevalue("etcd"))
        await cluster.found()
    else:
        cluster = raft_cluster.Cluster(tmp_path, 3)
    yield cluster
    await cluster.stop()


@pytest.fixture
async def three(unstarted: Servers) -> Servers:
    await unstarted.start()
    await unstarted.leader()
    return unstarted


@pytest.mark.parametrize("from_snapshot", [False, True], ids=["entries", "snapshot"])
async def test_data_survives_a_restart_of_all_servers(three: Servers, from_snapshot: bool) -> None:
    commands = [b"%d" % number for number in range(60)]
    log = await three.leader()
    results = [await log.propose(command) for command in commands]
    assert [result.result for result in results] == list(range(1, 61))
    if from_snapshot:
        await three.compact()
    await three.stop()

    await three.start()
    proposal = await (await three.leader()).propose(b"more")
    await three.settled()
    for machine in three.machines.values():
        assert machine.commands == [*commands, b"more"]
        assert machine.indices == [*(result.index for result in results), proposal.index]


async def test_a_restarted_server_reports_replaying_until_its_log_is_applied(
    three: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.log.raft.node._START_APPLY_S", 0.0)  # as with a long log
    commands = [b"first", b"second", b"third"]
    for command in commands:
        await (await three.leader()).propose(command)
    await three.settled()
    name = three.names[0]
    await three.stop(name)

    await three.start(name)
    assert three.logs[name].status().is_replaying
    await eventually(lambda: not three.logs[name].status().is_replaying)
    assert three.machines[name].commands == commands


async def test_all_servers_apply_proposals_of_leader_and_follower_in_the_same_order(
    three: Servers,
) -> None:
    leader = await three.leader()
    follower = three.follower()
    done = await asyncio.gather(
        *(leader.propose(b"l%d" % number) for number in range(100)),
        *(follower.propose(b"f%d" % number) for number in range(100)),
    )
    assert {proposal.outcome for proposal in done} == {Outcome.APPLIED}
    await three.settled()
    first, *others = (machine.commands for machine in three.machines.values())
    assert len(first) == 200
    assert all(commands == first for commands in others)


async def test_a_proposal_returns_the_result_of_apply_on_the_proposing_server(
    three: Servers,
) -> None:
    await (await three.leader()).propose(b"one")
    follower = three.follower()
    proposal = await follower.propose(b"two")
    assert (proposal.outcome, proposal.result) == (Outcome.APPLIED, 2)


async def test_a_read_on_a_follower_sees_all_previously_acknowledged_writes(three: Servers) -> None:
    leader = await three.leader()
    follower = three.follower()
    name = three.name_of(follower)
    for number in range(30):
        proposal = await leader.propose(b"%d" % number)
        read = await follower.read_barrier()
        assert read is not None
        assert read >= proposal.index
        assert b"%d" % number in three.machines[name].commands


async def test_servers_exchange_requests_and_replies_without_log_entries(three: Servers) -> None:
    first = three.logs["ms1"]
    second = three.logs["ms2"]

    async def answer(request: bytes) -> bytes:
        await asyncio.sleep(0)
        return b"x" * 100_000 if request == b"much" else b"ms2 heard " + request

    assert await first.ask("ms2", b"before") == b"", "nobody there knows anything yet"
    second.on_asked(answer)
    assert await first.ask("ms2", b"a") == b"ms2 heard a"
    asked = [b"%d" % number for number in range(10)]
    answers = await asyncio.gather(*(first.ask("ms2", request) for request in asked))
    assert answers == [b"ms2 heard " + request for request in asked]
    assert await first.ask("ms2", b"much", 0.3) is None, "an answer has a bound"
    assert await first.ask("ms2", b"x" * 100_000, 0.3) is None, "and a request"
    await three.stop("ms2")
    assert await first.ask("ms2", b"b", 0.3) is None
    assert (await first.propose(b"on it goes")).outcome is Outcome.APPLIED


async def test_leader_failover_loses_no_acknowledged_write(three: Servers) -> None:
    leader = await three.leader()
    for number in range(10):
        assert (await leader.propose(b"%d" % number)).outcome is Outcome.APPLIED
    name = three.name_of(leader)
    await three.stop(name)
    proposal = await (await three.leader()).propose(b"after")
    assert proposal.outcome is Outcome.APPLIED
    await three.start(name)
    await three.settled()
    wanted = [b"%d" % number for number in range(10)] + [b"after"]
    assert [machine.commands for machine in three.machines.values()] == [wanted] * 3


async def test_a_status_note_of_one_server_reaches_the_other_servers(three: Servers) -> None:
    three.logs["ms1"].publish(b"applied 7")
    others = (three.logs["ms2"], three.logs["ms3"])
    await eventually(lambda: all(o.status().others["ms1"].note == b"applied 7" for o in others))
    assert others[0].status().others["ms1"].connected


async def test_a_command_has_a_size_limit(three: Servers) -> None:
    leader = await three.leader()
    with pytest.raises(ValueError, match=f"{MAX_ENTRY_BYTES + 1} bytes"):
        await leader.propose(b"x" * (MAX_ENTRY_BYTES + 1))
    sizes = (MAX_ENTRY_BYTES, MAX_ENTRY_BYTES - 1, 1, 0)
    done = [await three.follower().propose(b"x" * size) for size in sizes]
    assert {proposal.outcome for proposal in done} == {Outcome.APPLIED}


async def test_no_read_or_write_is_confirmed_without_a_quorum(three: Servers) -> None:
    leader = await three.leader()
    name = three.name_of(leader)
    await three.lose_quorum(keep=name)
    try:
        assert await leader.read_barrier(0.3) is None
        assert (await leader.propose(b"perhaps", 0.3)).outcome is not Outcome.APPLIED
        await eventually(lambda: leader.status().leader is None)
        assert (await leader.propose(b"never", 0.1)).outcome is Outcome.NOT_APPLIED
    finally:
        await three.regain_quorum()
    assert (await (await three.leader()).propose(b"again")).outcome is Outcome.APPLIED
    await three.settled()
    assert three.machines[name].commands in ([b"again"], [b"perhaps", b"again"])


async def test_stopping_the_log_ends_pending_reads_and_proposals(three: Servers) -> None:
    leader = await three.leader()
    name = three.name_of(leader)
    await three.lose_quorum(keep=name)
    try:
        read = asyncio.ensure_future(leader.read_barrier(3600.0))
        proposal = asyncio.ensure_future(leader.propose(b"x", 3600.0))
        await asyncio.sleep(0)
        await three.stop(name)
        assert await asyncio.wait_for(read, TIMEOUT_S) is None
        assert (await asyncio.wait_for(proposal, TIMEOUT_S)).outcome is not Outcome.APPLIED
    finally:
        await three.regain_quorum()


async def test_a_server_stops_at_an_entry_that_it_cannot_apply(
    three: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_index: int, _command: bytes) -> None:
        raise KeyError("a bug")

    leader = await three.leader()
    old = three.name_of(three.follower())
    monkeypatch.setattr(three.machines[old], "apply", refuse)
    proposal = await leader.propose(b"new")
    await eventually(lambda: old in three.failures)
    assert isinstance(three.failures[old], CannotApplyError)
    assert f"entry {proposal.index} of the log" in str(three.failures[old])
    assert (await leader.propose(b"the others go on")).outcome is Outcome.APPLIED
    assert (await three.logs[old].propose(b"x")).outcome is Outcome.NOT_APPLIED


async def test_acknowledged_state_survives_races_and_a_replay_without_the_decision_rules(
    unstarted: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = unstarted
    servers.new_machine = Machine
    await servers.start()
    deciders = RunningDeciders()
    for name, machine in servers.machines.items():
        deciders.start(name, machine, servers.logs[name], to_winner)

    async def is_done(name: str, command: Command) -> bool:
        proposal = await deciders[name].submit(encode(command), TIMEOUT_S)
        assert proposal.outcome is Outcome.APPLIED, proposal
        return isinstance(proposal.result, Done)

    try:
        await servers.leader()
        assert await is_done("ms1", bootstrap())
        for host in range(1, 6):
            rivals = [enrol("laptop", 10 * host + rival, "10.66.0.1/32") for rival in range(3)]
            assert sum(await asyncio.gather(*map(is_done, servers.names, rivals))) == 1
            assert await is_done("ms2", Revoke("laptop", ORIGIN))
    finally:
        await deciders.stop()
    acknowledged = servers.machines["ms2"].state.tables
    assert servers.machines["ms2"].lost_races
    monkeypatch.setattr(rules, "RULES", {})
    await servers.stop()
    await servers.start()
    await servers.settled()
    assert [machine.state.tables for machine in servers.machines.values()] == 3 * [acknowledged]
