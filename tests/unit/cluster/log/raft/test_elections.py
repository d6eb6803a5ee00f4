"""Elections: votes, pre-votes, disruptive servers and leadership transfer."""

import pytest
from msgspec.structs import replace

from support.sim.raft_stepper import Rig
from wgmap_cluster.log.interface import Outcome
from wgmap_cluster.log.raft.messages import (
    AppendEntries,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.transfer import BRIDGE_TIMEOUT_S
from wgmap_cluster.log.voters import VoterChangeError


def test_servers_elect_one_leader_by_themselves() -> None:
    rig = Rig()
    rig.run(2.5)
    assert sorted(node.is_leader for node in rig.nodes.values()) == [False, False, True]
    assert len({node.leader for node in rig.nodes.values()}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("floor_s", "stall_s", "is_replaced"), [(0.4, 2.0, True), (5.0, 4.5, False), (5.0, 16.0, True)]
)
def test_a_stalled_leader_is_replaced_only_after_the_configured_election_timeout(
    floor_s: float, stall_s: float, is_replaced: bool
) -> None:
    rig = Rig(settings=Settings(election_floor_s=floor_s))
    rig.run(3 * floor_s + 1)
    [name] = (name for name, node in rig.nodes.items() if node.is_leader)
    term = rig.nodes[name].term
    rig.run(stall_s, rig.names.replace(name, ""))
    rig.run(1.0)
    assert (rig.nodes[name].term > term) is is_replaced


def test_a_single_server_becomes_leader_without_waiting_for_the_election_timeout() -> None:
    rig = Rig("a", Settings(election_floor_s=5.0))
    rig.run(0.1)
    assert rig.nodes["a"].is_leader


def test_a_server_that_returns_from_a_partition_does_not_depose_the_leader() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.isolate("c")
    term = leader.term
    rig.run(10.0)
    assert rig.nodes["c"].term == term
    rig.connect("a", "c")
    rig.connect("b", "c")
    rig.run(2.0)
    assert leader.is_leader
    assert {node.term for node in rig.nodes.values()} == {term}


def test_a_vote_is_kept_over_a_restart() -> None:
    rig = Rig()
    rig.time += 5
    voter = rig.nodes["b"]
    request = RequestVote(7, voter.wal.last, 0, transfer=False)
    rig.inject("a", "b", request)
    assert VoteReply(7) in rig.sent("b", "a")
    rig.crash("b")
    rig.inject("c", "b", request)
    assert VoteReply(7) not in rig.sent("b", "c")
    rig.inject("a", "b", request)
    assert VoteReply(7) in rig.sent("b", "a")  # the same vote again does no harm


def test_a_candidate_with_a_shorter_log_gets_no_vote() -> None:
    rig = Rig()
    rig.elect("a")
    rig.isolate("c")
    rig.propose("a", b"x")
    rig.run(0.2, "ab")
    rig.time += 5
    last = rig.nodes["c"].wal.last
    rig.connect("b", "c")
    request = RequestVote(9, last, rig.nodes["c"].wal.entries[-1][2], transfer=False)
    rig.inject("c", "b", request)
    assert VoteReply(9) not in rig.sent("b", "c")


def test_votes_are_refused_while_the_leader_is_alive_except_in_a_transfer() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.1)
    rig.isolate("c")
    rig.connect("b", "c")
    rig.frames["b", "c"].clear()
    asked = RequestVote(leader.term + 1, 1000, 1000, transfer=False)
    rig.inject("c", "b", asked)
    assert rig.nodes["b"].term == leader.term
    rig.inject("c", "b", PreVote(leader.term + 1, 1000, 1000))
    (reply,) = [m for m in rig.sent("b", "c") if isinstance(m, PreVoteReply)]
    assert not reply.granted
    rig.inject("c", "b", replace(asked, transfer=True))  # unless the leader asks for it
    assert rig.nodes["b"].voted_for == "c"


def test_a_leader_that_responds_again_is_not_deposed_by_a_late_pre_vote() -> None:
    """The leader's disk stalled briefly; b asked for votes, and c's grant is still in transit."""
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.2)
    term = leader.term
    rig.time += rig.settings.heartbeat_s + 0.01
    rig.tick("a")
    for name in "bc":
        rig.deliver("a", name)
    while not any(isinstance(m, PreVoteReply) and m.granted for m in rig.sent("c", "b")):
        rig.time += 0.01
        rig.tick("b")
        rig.deliver("b", "c")
    rig.deliver("b", "a")
    rig.deliver("a", "b")
    rig.run(0.5)
    assert (leader.is_leader, leader.term) == (True, term)


def test_duplicate_votes_from_one_server_count_once() -> None:
    rig = Rig("abcde")
    rig.time += 5
    node = rig.nodes["a"]
    node.elections._won_pre_vote = True
    node.expire_election_timer()
    rig.tick("a")
    for _ in range(5):
        rig.inject("b", "a", VoteReply(node.term))
    assert not node.is_leader
    rig.inject("c", "a", VoteReply(node.term))
    assert node.is_leader


def test_votes_of_another_term_do_not_count() -> None:
    rig = Rig()
    rig.time += 5
    node = rig.nodes["a"]
    node.elections._won_pre_vote = True
    node.expire_election_timer()
    rig.tick("a")
    rig.inject("b", "a", VoteReply(node.term - 1))
    assert not node.is_leader


def test_a_leader_without_quorum_steps_down_and_has_acknowledged_nothing_since() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.isolate("a")
    result = rig.propose("a", b"x")
    begun = rig.time
    while leader.is_leader:
        rig.run(0.01)
    assert rig.time - begun <= rig.settings.fallback_s + 0.05
    assert result == []


def test_a_leader_of_an_old_term_is_answered_with_the_current_term() -> None:
    rig = Rig()
    leader = rig.elect("a")
    old = AppendEntries(leader.term - 1, 5, 2, 0, 2, ())
    rig.frames["b", "c"].clear()
    rig.inject("c", "b", old)
    assert rig.sent("b", "c")[-1].term == leader.term
    assert rig.nodes["b"].leader == "a"


def test_a_leadership_transfer_makes_the_target_leader_at_once() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.propose("a", b"x")
    rig.run(0.2)
    assert leader.transfer.begin("b") == "b"
    rig.run(0.05)
    assert rig.nodes["b"].is_leader
    result = rig.propose("c", b"y")
    rig.run(0.1)
    assert result[0].outcome is Outcome.APPLIED


def test_a_leadership_transfer_to_a_lagging_follower_is_refused() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.isolate("c")
    rig.run(0.2, "ab")
    with pytest.raises(VoterChangeError, match="c is not connected or lags far behind"):
        leader.transfer.begin("c")
    with pytest.raises(VoterChangeError, match="not the leader; the leader is a"):
        rig.nodes["b"].transfer.begin("a")


def test_timeout_now_is_ignored_unless_the_current_leader_sent_it() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.inject("c", "b", TimeoutNow(leader.term))
    rig.run(0.1)
    assert leader.is_leader


def test_a_transfer_target_that_lost_its_election_does_not_depose_the_winner() -> None:
    """A target that loses its election must not skip the pre-vote in later terms."""
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.2)
    rig.inject("a", "b", TimeoutNow(leader.term))  # b campaigns, but its messages are lost
    candidate = rig.nodes["b"]
    assert candidate.elections.is_transfer
    rig.frames["b", "a"].clear()
    rig.frames["b", "c"].clear()
    winner = rig.elect("c", "ac")
    while winner.term < candidate.term:
        winner = rig.elect("a" if winner.name == "c" else "c", "ac")
    term = winner.term
    rig.run(3.0)
    assert winner.is_leader
    assert winner.term == term


def test_a_leader_whose_process_ends_is_replaced_sooner_than_one_that_falls_silent() -> None:
    rig = Rig()
    rig.elect("a")
    rig.run(0.2)
    for name in "bc":
        rig.disconnect(name, "a")  # both notice, as they do when a process ends
    rig.run(0.3, "bc")
    assert sum(rig.nodes[name].is_leader for name in "bc") == 1

    silent = Rig()
    silent.elect("a")
    silent.run(0.2)
    silent.run(0.3, "bc")
    assert not any(silent.nodes[name].is_leader for name in "bc")


def test_one_broken_connection_deposes_no_leader() -> None:
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.2)
    term = leader.term
    rig.disconnect("b", "a")
    rig.run(2.0)
    assert leader.is_leader
    assert leader.term == term


def test_in_a_partial_partition_leadership_moves_to_a_server_that_reaches_all() -> None:
    """Only the link between the leader and c is broken, so b must take over."""
    rig = Rig()
    leader = rig.elect("a")
    rig.run(0.2)
    rig.disconnect("a", "c")
    rig.run(2.0)
    assert leader.is_leader  # the fault may be transient
    rig.propose("a", b"x")
    rig.run(BRIDGE_TIMEOUT_S)
    assert {node.leader for node in rig.nodes.values()} == {"b"}
    assert rig.machines["c"].commands == [b"x"]
    term = rig.nodes["b"].term
    rig.run(5.0)
    assert (rig.nodes["b"].is_leader, rig.nodes["b"].term) == (True, term)


@pytest.mark.drill
def test_leadership_transfers_back_off_if_no_server_reaches_all_others() -> None:
    """In a ring of five, two servers cannot reach the leader, whichever server leads."""
    rig = Rig("abcde")
    for name, other in ("ac", "bd", "ce", "da", "eb"):
        rig.disconnect(name, other)
    rig.elect("a")
    rig.run(100.0)
    assert sum(node.counters["bridge_elections"] for node in rig.nodes.values()) <= 20
    result = rig.propose(next(n for n, node in rig.nodes.items() if node.is_leader), b"x")
    rig.run(0.2)
    assert result[0].outcome is Outcome.APPLIED
