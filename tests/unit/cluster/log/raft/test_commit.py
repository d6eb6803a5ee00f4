"""Commitment: messages before the leader's fsync, quorum counting and reverted disks."""

from copy import deepcopy
from itertools import pairwise

import pytest
from msgspec.structs import replace

from support.sim.disk import PowerLossError
from support.sim.raft_stepper import RecordingMachine, Rig
from wgmap_cluster.log.interface import Outcome
from wgmap_cluster.log.raft.messages import AppendEntries, AppendReply, Message, encode
from wgmap_cluster.log.raft.replication import ContradictionError
from wgmap_cluster.log.raft.settings import Settings


def with_entries(messages: list[Message]) -> list[AppendEntries]:
    return [m for m in messages if isinstance(m, AppendEntries) and m.entries]


def test_only_append_entries_is_sent_before_the_leaders_fsync() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.1)
    ended = rig.propose("a", b"x")
    forwarded = rig.propose("b", b"y")
    rig.tick("b")
    rig.disks["a"].power_lost_in = 0
    with pytest.raises(PowerLossError):
        rig.deliver("b", "a")
    ahead = with_entries(rig.sent("a", "c"))
    assert [entry[0][1:] for message in ahead for entry in message.entries] == [b"y", b"x"]
    assert {type(message) for message in rig.sent("a", "b")} == {AppendEntries}
    assert leader.wal.synced < leader.wal.last
    assert ended == forwarded == []


@pytest.mark.parametrize("names", ["a", "abc"])
def test_an_unsynced_entry_is_not_committed_in_any_order_of_a_ticks_steps(names: str) -> None:
    """The quorum needs the leader's own copy here, which PySyncObj would count before the fsync."""
    rig = Rig(names)
    leader = rig.elect("a")
    committed = leader.commit_index
    rig.propose("a", b"x")
    leader.proposals.dispatch()
    if "b" in names:
        reply = AppendReply(leader.term, leader.as_leader.round, success=True, at=committed + 1)
        leader.as_leader.on_append_reply("b", reply)
    for step in (leader.library_tick, leader.update_commit_index, leader.library_tick):
        step()
        assert leader.commit_index == leader.wal.commit == committed
    leader.wal.sync()
    leader.library_tick()
    assert leader.commit_index == committed
    leader.update_commit_index()
    assert leader.commit_index == leader.wal.commit == committed + 1


def test_a_single_server_commits_its_no_op_entry_in_the_tick_of_its_election() -> None:
    node = Rig("a").nodes["a"]
    node.tick()
    assert node.is_leader
    assert node.last_applied == node.noop_index == node.wal.synced


def test_followers_may_commit_an_entry_whose_leader_crashed_before_its_fsync() -> None:
    """The followers may commit the entry. The old leader loses it, but keeps term and vote."""
    rig = Rig()
    rig.elect("a")
    rig.run(0.1)
    ended = rig.propose("a", b"x")
    rig.disks["a"].power_lost_in = 0
    with pytest.raises(PowerLossError):
        rig.tick("a")
    for name in "bc":
        rig.deliver("a", name)
    term = rig.nodes["a"].term
    last = rig.nodes["b"].wal.last
    again = rig.crash("a")
    assert (again.term, again.voted_for, again.wal.last) == (term, "a", last - 1)
    rig.elect("b")
    rig.run(0.2)
    assert {tuple(machine.commands) for machine in rig.machines.values()} == {(b"x",)}
    assert ended == []


def test_a_follower_acknowledges_entries_only_after_its_fsync() -> None:
    rig = Rig()
    rig.elect("a")
    rig.run(0.1)
    ended = rig.propose("a", b"x")
    rig.tick("a")
    for name in "bc":
        rig.disks[name].power_lost_in = 0
        with pytest.raises(PowerLossError):
            rig.deliver("a", name)
        assert rig.sent(name, "a") == []
    rig.tick("a")
    assert ended == []


def test_an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas() -> None:
    """Raft, figure 8: a majority has it, and a server with a later term could still replace it."""
    rig = Rig("abcde")
    rig.elect("a")
    rig.run(0.1)
    rig.isolate("a")
    rig.propose("a", b"old")
    rig.tick("a")
    old = rig.nodes["a"].wal.last
    rig.elect("e", "bcde")
    rig.isolate("e")
    for name in "bcd":
        rig.connect("a", name)
    rig.nodes["a"].set_term(rig.nodes["e"].term, None)
    rig.time += 1.0
    leader = rig.nodes["a"]
    commit = leader.commit_index
    leader.become_follower(None)
    leader.set_term(leader.term + 1, "a")
    leader.become_leader()
    rig.tick("a")
    assert leader.wal.last == old + 1  # the empty entry of its term
    for at, committed in ((old, commit), (old + 1, old + 1)):
        for name in "bc":
            leader.receive(name, _reply(leader.term, leader.as_leader.round, at))
        rig.tick("a")
        assert leader.commit_index == committed


def _reply(term: int, number: int, at: int) -> bytes:
    return encode(AppendReply(term, number, success=True, at=at))


def test_a_follower_commits_only_entries_known_to_match_the_leaders_log() -> None:
    """A new leader's commit index may cover local entries that differ from its own."""
    rig = Rig()
    rig.elect("a")
    rig.run(0.1)
    for number in range(3):
        rig.propose("a", b"of the old leader %d" % number)
    rig.tick("a")
    rig.deliver("a", "b")
    node = rig.nodes["b"]
    commit = node.commit_index
    last = node.wal.last
    assert last == commit + 3
    term = node.wal.term_at(commit) or 0
    rig.inject("c", "b", AppendEntries(node.term + 1, 0, commit, term, last, ()))
    assert (node.commit_index, rig.machines["b"].commands) == (commit, [])


@pytest.mark.parametrize("names", ["a", "ab", "abc", "abcd", "abcde"])
def test_a_command_is_committed_once_a_majority_has_it(names: str) -> None:
    rig = Rig(names)
    leader = rig.elect("a")
    rig.run(0.1)
    ended = rig.propose("a", b"x")
    rig.tick("a")
    needed = len(names) // 2
    for count, name in enumerate(names[1:], 1):
        assert bool(ended) == (count > needed)
        rig.inject(name, "a", AppendReply(leader.term, 0, success=True, at=leader.wal.last))
    assert ended[0].outcome is Outcome.APPLIED


def test_a_follower_that_lost_an_acknowledged_entry_no_longer_counts_for_its_quorum() -> None:
    """After a rollback, b lacks an entry that it acknowledged, so only two of five have it."""
    rig = Rig("abcde")
    leader = rig.elect("a")
    rig.run(0.1)
    ended = rig.propose("a", b"x")
    rig.tick("a")
    late = AppendReply(leader.term, leader.as_leader.round, success=True, at=leader.wal.last)
    rig.inject("b", "a", late)
    rig.inject("b", "a", replace(late, success=False))
    rig.inject("b", "a", late)
    rig.inject("c", "a", late)
    assert ended == []
    rig.inject("b", "a", replace(late, round=leader.as_leader.round))
    assert ended[0].outcome is Outcome.APPLIED


@pytest.mark.parametrize("retained", [1, 100])
def test_a_follower_reverted_to_an_old_disk_image_gets_its_lost_entries_again(
    retained: int,
) -> None:
    """The server has lost entries that it acknowledged, and the leader may have compacted them."""
    rig = Rig(settings=Settings(snapshot_entries=10, retain_entries=retained))
    rig.elect("a")
    commands = [b"%d" % number for number in range(40)]
    for command in commands[:15]:
        rig.propose("a", command)
    rig.run()
    snapshot = deepcopy(rig.disks["c"])
    for command in commands[15:]:
        rig.propose("a", command)
    rig.run()
    rig.isolate("c")
    rig.disks["c"] = snapshot
    rig.boot("c")
    for other in "ab":
        rig.connect("c", other)
    rig.run(1.0)
    assert rig.machines["c"].commands == commands


def test_a_server_with_committed_entries_that_all_others_lost_stops_and_they_continue() -> None:
    """Its log begins after the others' last entry, so their leader had nothing to send to it."""
    rig = Rig(settings=Settings(snapshot_entries=10, retain_entries=1))
    rig.elect("a")
    rig.run(0.1)
    snapshots = {name: deepcopy(rig.disks[name]) for name in "ab"}
    for number in range(40):
        rig.propose("a", b"%d" % number)
    rig.run()
    for name, disk in snapshots.items():
        rig.isolate(name)
        rig.disks[name] = disk
        rig.boot(name)
    rig.connect("a", "b")
    leader = rig.elect("a", "ab")
    assert rig.nodes["c"].wal.first > leader.wal.last
    rig.connect("a", "c")
    with pytest.raises(ContradictionError, match="which is committed here"):
        rig.run()
    rig.isolate("c")
    rig.propose("a", b"x")
    rig.run(0.1, "ab")
    assert rig.machines["b"].commands == [b"x"]


def test_proposals_that_expire_without_a_leader_are_removed_from_the_queue() -> None:
    rig = Rig()
    rig.isolate("a")
    rig.run(0.5, "a")
    ended = [rig.propose("a", b"x", 0.05) for _ in range(100)]
    rig.run(0.1, "a")
    assert {result[0].outcome for result in ended} == {Outcome.NOT_APPLIED}
    assert not rig.nodes["a"].proposals._queue


def test_the_leaders_batching_delay_grows_with_uncommitted_entries_up_to_a_cap() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.1)
    assert leader.gather_s() == 0
    rig.propose("a", b"x")
    rig.tick("a")
    assert leader.gather_s() == leader.settings.gather_s
    for _ in range(100):
        rig.propose("a", b"x")
    rig.tick("a")
    assert leader.gather_s() == leader.settings.gather_max_s
    rig.run(0.1)
    assert leader.gather_s() == rig.nodes["b"].gather_s() == 0


def test_a_log_of_slow_entries_is_applied_in_short_time_slices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The supervisor kills a replica whose loop stands still, so it would never start again."""
    rig = Rig("a")
    rig.run(1.0)
    for _ in range(100):
        rig.propose("a", b"slow")
    rig.run(2.0)
    apply = RecordingMachine.apply

    def apply_slowly(machine: RecordingMachine, index: int, command: bytes) -> object:
        rig.time += 1.0
        return apply(machine, index, command)

    monkeypatch.setattr(RecordingMachine, "apply", apply_slowly)
    moments = [rig.time]
    rig.crash("a")
    for _ in range(110):
        moments.append(rig.time)
        rig.nodes["a"].tick()
    assert len(rig.machines["a"].commands) == 100
    start_s, *turns_s = (later - earlier for earlier, later in pairwise(moments))
    assert start_s < 10
    assert max(turns_s) < 2
