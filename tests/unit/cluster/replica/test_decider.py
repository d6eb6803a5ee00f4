"""Deciders on a log in memory, whose servers a test lets lag, freeze and lose messages."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import msgspec
import pytest

from support.builders.deciders import RunningDeciders
from support.builders.state_machine import ORIGIN, bootstrap, enrol
from support.fakes.log import MemoryLog
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.interface import MAX_ASK_BYTES, LogStatus, MemberStatus, Outcome, Proposal
from wgmap_cluster.replica import decider, forwarding
from wgmap_cluster.replica.forwarding import AfterLostRace, Reply, Verdict
from wgmap_cluster.state.commands import (
    Command,
    Done,
    Note,
    Reason,
    Refused,
    Revoke,
    SetSuspended,
    encode,
)
from wgmap_cluster.state.machine import Machine

NAMES = ("ms1", "ms2", "ms3")
PREFIX = "10.66.0.1/32"
NOTE = Note("note", "", "", ORIGIN)


class Server(MemoryLog):
    """One server's view of a common log. While it ``lags``, only its own calls make it catch up."""

    def __init__(self, name: str, cluster: "Cluster") -> None:
        super().__init__(Machine())
        self.entries = cluster.entries
        self.lags = False
        self._name = name
        self._cluster = cluster

    def catch_up(self) -> list[bool]:
        missing = enumerate(self.entries[self.machine.index :], self.machine.index + 1)
        return [self.machine.apply(index, entry) for index, entry in missing]

    def _append(self, entry: bytes) -> bool:
        self.entries.append(entry)
        is_accepted = self.catch_up()[-1]
        for server in self._cluster.servers.values():
            if not server.lags:
                server.catch_up()
        return is_accepted

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        index = await super().read_barrier(deadline_s)
        self.catch_up()
        return index

    def status(self) -> LogStatus:
        others = {name: MemberStatus(name, True, b"") for name in NAMES if name != self._name}
        return replace(super().status(), others=others)


class Cluster:
    """Three servers, each of which takes ``leads`` for the leader."""

    def __init__(self) -> None:
        self.entries = list[bytes]()
        self.servers = {name: Server(name, self) for name in NAMES}
        self.deciders = RunningDeciders()
        for name, server in self.servers.items():
            self.deciders.start(name, server.machine, server)
        for server in self.servers.values():
            server.neighbours = {name: self.deciders[name].answer for name in NAMES}

    def submit(self, name: str, command: Command) -> asyncio.Task[Proposal]:
        return asyncio.create_task(self.deciders[name].submit(encode(command), TIMEOUT_S))

    def notes(self) -> list[str]:
        audit = self.servers["ms1"].machine.state.audit.values()
        return [row.subject for row in audit if row.action == NOTE.action]


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(decider, "BATCH_S", TIMEOUT_S)
    cluster = Cluster()
    await cluster.submit("ms1", bootstrap())
    yield cluster
    await cluster.deciders.stop()


async def test_commands_share_entries_and_keep_their_order(cluster: Cluster) -> None:
    subjects = list(map(str, range(600)))
    await asyncio.gather(
        *(cluster.submit("ms2", Note("note", each, "", ORIGIN)) for each in subjects)
    )
    assert cluster.notes() == subjects
    assert len(cluster.entries) < 10


async def test_of_three_deciders_that_race_for_a_prefix_one_wins(cluster: Cluster) -> None:
    for name, server in cluster.servers.items():
        server.leads = name
    rivals = [cluster.submit(name, enrol(name, key, PREFIX)) for key, name in enumerate(NAMES, 1)]
    first, *others = [proposal.result for proposal in await asyncio.gather(*rivals)]
    assert first == Done(1)
    assert all(isinstance(each, Refused) and each.reason is Reason.PREFIX_TAKEN for each in others)
    assert {server.machine.lost_races for server in cluster.servers.values()} == {2}


async def test_a_refusal_on_a_stale_state_does_not_count(cluster: Cluster) -> None:
    cluster.servers["ms2"].lags = True
    cluster.servers["ms2"].leads = "ms2"
    await cluster.submit("ms1", enrol("a1", 1, PREFIX))
    assert (await cluster.submit("ms2", Revoke("a1", ORIGIN))).result == Done(1)


async def test_without_a_quorum_there_is_no_result(cluster: Cluster) -> None:
    cluster.servers["ms1"].quorum = False
    for command in (NOTE, Revoke("nobody", ORIGIN)):
        proposal = await cluster.submit("ms2", command)
        assert (proposal.outcome, proposal.result) == (Outcome.NOT_APPLIED, None)
    assert not cluster.notes()


async def test_a_forwarder_answers_only_once_it_has_the_rows(cluster: Cluster) -> None:
    cluster.servers["ms2"].lags = True
    waiting = cluster.submit("ms2", NOTE)
    for _ in range(3):
        await cluster.submit("ms3", NOTE)
    assert len(cluster.notes()) == 4
    assert not waiting.done()
    cluster.servers["ms2"].catch_up()
    assert (await waiting).outcome is Outcome.APPLIED


async def test_a_command_with_an_unknown_outcome_is_not_repeated(cluster: Cluster) -> None:
    async def lose_reply(request: bytes) -> None:
        await cluster.deciders["ms1"].answer(request)

    cluster.servers["ms1"].deaths.append(True)
    cluster.servers["ms3"].neighbours["ms1"] = lose_reply
    for name in ("ms2", "ms3"):
        assert (await cluster.submit(name, NOTE)).outcome is Outcome.UNKNOWN
    assert len(cluster.notes()) == 2


async def test_a_leader_that_thaws_does_not_undo_what_came_later(cluster: Cluster) -> None:
    unread = list[bytes]()

    async def freeze(request: bytes) -> None:
        unread.append(request)

    await cluster.submit("ms2", enrol("a1", 1, PREFIX))
    cluster.servers["ms1"].lags = True
    cluster.servers["ms2"].neighbours["ms1"] = freeze
    await cluster.submit("ms2", SetSuspended("a1", 0, False, ORIGIN))
    cluster.servers["ms2"].leads = "ms3"
    cluster.servers["ms3"].leads = "ms3"
    assert (await cluster.submit("ms2", SetSuspended("a1", 0, True, ORIGIN))).result == Done(1)
    await cluster.deciders["ms1"].answer(*unread)
    assert all(server.machine.state.peers[1].suspended for server in cluster.servers.values())


async def test_a_returned_command_is_sent_again(cluster: Cluster) -> None:
    cluster.servers["ms1"].leads = "ms3"
    cluster.servers["ms3"].leads = "ms3"

    async def answer_as_follower(request: bytes) -> bytes:
        cluster.servers["ms2"].leads = "ms3"
        return await cluster.deciders["ms1"].answer(request)

    cluster.servers["ms2"].neighbours["ms1"] = answer_as_follower
    assert (await cluster.submit("ms2", NOTE)).outcome is Outcome.APPLIED
    assert len(cluster.notes()) == 1


async def test_batches_at_a_silent_leader_do_not_delay_its_successor(cluster: Cluster) -> None:
    unanswered = list[bytes]()

    async def stay_silent(request: bytes) -> None:
        unanswered.append(request)
        await asyncio.Event().wait()

    cluster.servers["ms2"].neighbours["ms1"] = stay_silent
    count = decider.MAX_FORWARDED * decider.BATCH_COMMANDS
    *stuck, last = [cluster.submit("ms2", NOTE) for _ in range(count + 1)]
    await eventually(lambda: len(unanswered) == decider.MAX_FORWARDED)
    cluster.servers["ms2"].leads = "ms2"
    assert (await last).outcome is Outcome.APPLIED
    assert all(task.cancel() for task in stuck)


async def test_a_command_is_not_decided_after_its_deadline(cluster: Cluster) -> None:
    proposal = await cluster.deciders["ms1"].submit(encode(NOTE), -1.0)
    assert proposal.outcome is Outcome.NOT_APPLIED
    assert not cluster.notes()


def test_a_reason_of_a_later_release_is_still_a_refusal() -> None:
    proposal = Verdict(Outcome.APPLIED, refusal="EMBARGO", text=b"a1").proposal(7)
    assert proposal.result == Refused(Reason.OTHER, "EMBARGO a1")


def test_the_longest_refusals_fit_a_reply() -> None:
    refused = Proposal(Outcome.APPLIED, 1, Refused(Reason.TENANT_SUSPENDED, 999 * "\u20ac", 499))
    reply = Reply.of(2**60, decider.BATCH_COMMANDS * [refused])
    assert len(msgspec.msgpack.encode(reply)) <= MAX_ASK_BYTES


def test_on_etcd_a_server_forwards_only_after_a_race_and_while_the_leader_answers() -> None:
    machine = Machine()
    routing = AfterLostRace(machine)
    status = LogStatus("ms1", 1, 0, {"ms1": MemberStatus("ms1", True, b"")})
    machine.lost_races += 1
    assert routing.choose(100.0, status) is None, "that race may be long past"
    machine.lost_races += 1
    assert routing.choose(100.1, status) == "ms1"
    assert routing.choose(100.2 + forwarding.PATIENCE_S, status) is None
    routing.on_answer("ms1")
    assert routing.choose(101.0, status) == "ms1"
    routing.on_answer("ms1")
    assert routing.choose(100.2 + forwarding.CONTENTION_S, status) is None
