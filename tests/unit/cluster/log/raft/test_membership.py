"""Adding and removing servers, one at a time."""

import pytest

from support.sim.disk import SimDisk
from support.sim.raft_stepper import Rig, RigTransport
from wgmap_cluster.log.interface import Outcome, Proposal
from wgmap_cluster.log.raft.membership import Membership, MembershipChange
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.raft.transfer import BRIDGE_TIMEOUT_S
from wgmap_cluster.log.voters import Member

D = Member("d", "10.0.0.4:4343")


def change(rig: Rig, name: str, *, add: bool, member: Member) -> list[Proposal]:
    result: list[Proposal] = []
    command = MembershipChange(add=add, member=member).pack()
    rig.nodes[name].proposals.add(command, rig.time + 1.5, result.append)
    return result


def names(rig: Rig, server: str) -> set[str]:
    return {member.name for member in rig.nodes[server].membership.members}


def transport(rig: Rig, server: str) -> RigTransport:
    rig_transport = rig.nodes[server]._transport
    assert isinstance(rig_transport, RigTransport)
    return rig_transport


def with_d(rig: Rig) -> None:
    """Start an empty server d that knows the others."""
    rig.names += "d"
    rig.boot("d", (*rig.members, D))
    for other in "abc":
        rig.connect("d", other)


def add_d(rig: Rig, asked: str = "a") -> Proposal:
    result: list[Proposal] = []
    for _ in range(20):
        result = change(rig, asked, add=True, member=D)
        rig.run(0.2)
        if result[0].outcome is Outcome.APPLIED:
            return result[0]
    raise AssertionError(result[0].reason)


def test_a_server_is_added_once_it_has_caught_up() -> None:
    rig = Rig(settings=Settings(snapshot_entries=50, retain_entries=5))
    rig.elect("a")
    for number in range(200):
        rig.propose("a", b"%d" % number)
    rig.run(0.3)
    with_d(rig)
    first = change(rig, "b", add=True, member=D)
    rig.run(0.02)
    assert first[0].outcome is Outcome.NOT_APPLIED
    assert "catching up" in first[0].reason
    add_d(rig, "b")
    rig.run(0.2)
    assert all(names(rig, server) == set("abcd") for server in "abcd")
    assert rig.machines["d"].commands == rig.machines["a"].commands


def test_a_learner_keeps_its_connection_when_it_is_promoted_to_voter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A cluster's second server is needed at once: without it the leader has no quorum."""
    rig = Rig("a")
    leader = rig.elect("a", "a")
    rig.names += "d"
    rig.boot("d", (*rig.members, D))
    set_members = RigTransport.set_members

    def close_others(self: RigTransport, members: tuple[Member, ...]) -> None:
        set_members(self, members)
        if self is transport(rig, "a") and D not in members:
            rig.disconnect("a", "d")

    change(rig, "a", add=True, member=D)
    rig.tick("a")
    rig.connect("a", "d")
    monkeypatch.setattr(RigTransport, "set_members", close_others)
    add_d(rig)
    assert rig.nodes["d"].leader == "a"
    assert not leader.membership.learners


def test_a_dead_server_is_not_added_and_does_not_weaken_the_quorum() -> None:
    rig = Rig()
    rig.elect("a")
    for number in range(200):
        rig.propose("a", b"%d" % number)
    rig.run(0.2)
    result = change(rig, "a", add=True, member=D)
    rig.run(0.2)
    assert result[0].outcome is Outcome.NOT_APPLIED
    rig.isolate("c")
    still = rig.propose("a", b"x")
    rig.run(0.2, "ab")
    assert still[0].outcome is Outcome.APPLIED
    rig.run(6.0, "ab")
    assert not rig.nodes["a"].membership.learners


def test_servers_with_empty_disks_elect_no_leader() -> None:
    rig = Rig()
    for name in "bc":
        rig.disks[name] = SimDisk()
        rig.boot(name)
    rig.isolate("a")
    rig.run(10.0, "bc")
    assert [(rig.nodes[name].term, rig.nodes[name].leader) for name in "bc"] == [(0, None)] * 2


def test_a_server_is_no_voter_if_the_configuration_has_its_name_with_another_disk() -> None:
    """A new server replays the entries that name the server which it replaces."""
    old = (Member("a", "", b"disk of a"), Member("b", "", b"old disk"))
    assert not Membership("b", b"new disk", old, 2).is_voter
    assert Membership("b", b"old disk", old, 2).is_voter


def test_a_dead_learner_does_not_block_adding_another_server() -> None:
    rig = Rig()
    rig.elect("a")
    rig.names += "d"
    rig.boot("d", (*rig.members, D))
    change(rig, "a", add=True, member=Member("e", "10.0.0.5:4343"))
    change(rig, "a", add=True, member=D)
    rig.tick("a")
    rig.connect("a", "d")
    add_d(rig)
    assert names(rig, "a") == set("abcd")


def test_a_membership_change_is_refused_while_another_is_uncommitted() -> None:
    rig = Rig("abcde")
    leader = rig.elect("a")
    rig.run(0.2)
    for other in "cde":
        rig.disconnect("a", other)
    first = change(rig, "a", add=False, member=Member("e", ""))
    second = change(rig, "a", add=False, member=Member("d", ""))
    rig.tick("a")
    assert first == []  # not committed: only b is there
    assert second[0].outcome is Outcome.NOT_APPLIED
    assert "another change" in second[0].reason
    assert len(leader.voters()) == 3


def test_a_new_leader_refuses_membership_changes_until_its_no_op_entry_commits() -> None:
    rig = Rig()
    rig.elect("a")
    rig.run(0.2)
    node = rig.nodes["b"]
    rig.time += 1
    node.elections._won_pre_vote = True
    node.expire_election_timer()
    rig.tick("b")
    node.elections._votes = {"c"}
    node.become_leader()
    result = change(rig, "b", add=False, member=Member("c", ""))
    rig.tick("b")
    assert result[0].outcome is Outcome.NOT_APPLIED


def test_a_removed_server_loses_its_vote_and_does_not_depose_the_leader() -> None:
    rig = Rig()
    leader = rig.elect("a")
    result = change(rig, "b", add=False, member=Member("c", ""))
    rig.run(0.2)
    assert result[0].outcome is Outcome.APPLIED
    assert leader.voters() == {"b"}
    term = leader.term
    rig.run(5.0)
    assert leader.is_leader
    assert leader.term == term


def test_removing_the_leader_is_refused_until_leadership_is_transferred() -> None:
    rig = Rig()
    rig.elect("a")
    result = change(rig, "a", add=False, member=Member("a", ""))
    rig.run(0.1)
    assert (result[0].outcome, result[0].reason) == (
        Outcome.NOT_APPLIED,
        "it is the leader; transfer leadership first",
    )


def test_truncating_an_uncommitted_membership_change_restores_the_old_members() -> None:
    rig = Rig()
    rig.elect("a")
    rig.run(0.2)
    rig.isolate("a")
    change(rig, "a", add=False, member=Member("c", ""))
    rig.tick("a")
    assert names(rig, "a") == set("ab")
    rig.elect("b", "bc")
    rig.connect("a", "b")
    rig.connect("a", "c")
    rig.run(0.3)
    assert names(rig, "a") == set("abc")
    assert rig.nodes["a"].voters() == {"b", "c"}


def test_a_restarted_server_takes_the_membership_from_its_log_or_snapshot() -> None:
    rig = Rig(settings=Settings(snapshot_entries=20, retain_entries=2))
    rig.elect("a")
    with_d(rig)
    add_d(rig)
    rig.crash("b")
    assert names(rig, "b") == set("abcd")
    rig.run(0.3)
    for number in range(60):
        rig.propose("a", b"%d" % number)
    rig.run(0.5)
    assert rig.nodes["b"].snapshots.meta is not None
    rig.crash("b")
    assert names(rig, "b") == set("abcd")


def test_a_server_whose_removal_is_uncommitted_stays_connected_and_can_undo_it_as_leader() -> None:
    rig = Rig()
    rig.elect("a")
    rig.run(0.2)
    rig.isolate("a")
    change(rig, "a", add=False, member=Member("c", ""))
    rig.tick("a")
    assert names(rig, "a") == set("ab")
    transport = rig.nodes["a"]._transport
    assert isinstance(transport, RigTransport)
    assert {member.name for member in transport.members} == set("abc")
    rig.elect("c", "bc")
    rig.connect("a", "c")
    rig.run(0.3, "ac")
    assert names(rig, "a") == set("abc")


def test_a_dead_server_is_not_added_even_if_the_log_is_short() -> None:
    """In a short log every server seems caught up, even a server that never responded."""
    rig = Rig()
    rig.elect("a")
    rig.run(0.1)
    result = change(rig, "a", add=True, member=D)
    rig.run(0.2)
    assert result[0].reason == "d does not answer"
    assert names(rig, "a") == set("abc")


def test_a_removal_is_refused_if_the_remaining_servers_would_lack_a_quorum() -> None:
    rig = Rig()
    rig.elect("a")
    rig.run(0.2)
    rig.isolate("c")
    rig.run(0.5, "ab")
    refused = change(rig, "a", add=False, member=rig.members[1])
    rig.run(0.1, "ab")
    assert "too many of the remaining servers do not answer: c" in refused[0].reason
    allowed = change(rig, "a", add=False, member=rig.members[2])
    rig.run(0.2, "ab")
    assert allowed[0].outcome is Outcome.APPLIED
    assert rig.propose("a", b"x") == []
    rig.run(0.1, "ab")
    assert rig.machines["b"].commands == [b"x"]


@pytest.mark.parametrize("entries", [0, 200])
def test_a_server_that_was_down_accepts_the_new_disk_id_of_a_replaced_member(entries: int) -> None:
    """The other server was removed and re-added; the news arrives in entries or a snapshot."""
    rig = Rig("abcd", settings=Settings(snapshot_entries=50, retain_entries=5))
    rig.elect("a")
    stores = {name: node.others.own_disk_id() for name, node in rig.nodes.items()}
    for server, node in rig.nodes.items():
        assert all(node.others.admit(other, stores[other]) for other in "abcd" if other != server)
    rig.run(0.2)
    away = rig.nodes["c"]
    rig.isolate("c")
    assert change(rig, "a", add=False, member=rig.members[1]) == []
    rig.run(0.3, "abd")
    rig.isolate("b")
    rig.disks["b"] = SimDisk()
    new = rig.boot("b").others.own_disk_id()
    assert new != stores["b"]
    assert not away.others.admit("b", new)  # to it, this looks like a wiped disk
    for name in "ad":
        rig.connect(name, "b")
    rig.run(0.3, "ad")
    assert rig.nodes["a"].others.admit("b", new)
    for _ in range(20):
        result = change(rig, "a", add=True, member=rig.members[1])
        rig.run(0.2, "abd")
        if result[0].outcome is Outcome.APPLIED:
            break
    assert names(rig, "a") == set("abcd")
    for number in range(entries):
        rig.propose("a", b"%d" % number)
    rig.run(0.2, "abd")
    rig.connect("a", "c")
    rig.connect("d", "c")
    rig.run(0.5)
    assert names(rig, "c") == set("abcd")
    assert away.others.admit("b", new)
    assert not away.others.admit("b", stores["b"])  # the old disk is of no use any more
    assert rig.crash("c").others.admit("b", new)


def test_a_server_that_was_down_when_the_leader_joined_learns_the_new_membership() -> None:
    """Seed 401013: b was added while c was away, and leads; c has no connection with it."""
    rig = Rig()
    rig.elect("a")
    rig.run(0.2)
    removed = change(rig, "a", add=False, member=rig.members[1])
    rig.run(0.2)
    assert removed[0].outcome is Outcome.APPLIED
    rig.isolate("c")
    for _ in range(20):
        added = change(rig, "a", add=True, member=rig.members[1])
        rig.run(0.2, "ab")
        if added[0].outcome is Outcome.APPLIED:
            break
    rig.elect("b", "ab")
    assert rig.members[1] not in transport(rig, "c").members
    rig.connect("a", "c")
    rig.run(BRIDGE_TIMEOUT_S + 2.0)
    assert names(rig, "c") == set("abc")
    assert rig.members[1] in transport(rig, "c").members
    assert {node.leader for node in rig.nodes.values()} == {"a"}


@pytest.mark.parametrize("restarts", [False, True])
def test_a_learner_catches_up_through_an_old_configuration_without_the_current_leader(
    restarts: bool,
) -> None:
    """Found by chaos: the server dropped the leader on reading of its removal, and then stalled."""
    rig = Rig()
    rig.elect("b")
    first = rig.members[0]
    change(rig, "b", add=False, member=first)
    rig.run(0.2)
    for _ in range(20):  # more than one message holds
        rig.propose("b", bytes(rig.settings.window_bytes // 8))
        rig.run(0.02)
    for _ in range(5):
        change(rig, "b", add=True, member=first)
        rig.run(0.2)
    rig.elect("a")
    with_d(rig)
    change(rig, "a", add=True, member=D)
    rig.tick("a")
    for _ in range(100):
        if "a" not in names(rig, "d"):
            break
        rig.time += 0.01
        rig.deliver("a", "d", 1)
        rig.deliver("d", "a")
    assert names(rig, "d") == {"b", "c"}
    if restarts:
        rig.boot("d", (*rig.members, D))
    add_d(rig)
    rig.run(0.2)
    assert rig.machines["d"].commands == rig.machines["a"].commands


def test_a_removed_learner_gets_no_later_entry() -> None:
    """The next entries have the cluster's new key, which the removed server must not know."""
    rig = Rig()
    rig.elect("a")
    rig.names += "d"
    rig.boot("d", (*rig.members, D))
    change(rig, "a", add=True, member=D)
    rig.tick("a")
    rig.connect("a", "d")
    rig.propose("a", b"before")
    rig.run(0.3)
    removal = change(rig, "a", add=False, member=Member("d", ""))
    rig.run(0.2)
    assert removal[0].outcome is Outcome.APPLIED
    rig.propose("a", b"secret")
    rig.run(0.3)
    assert rig.machines["d"].commands == rig.machines["a"].commands[:-1]
