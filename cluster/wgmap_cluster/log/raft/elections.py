"""Who leads: pre-vote, a sticky leader, votes, and handing leadership over.

The library starts an election whenever it receives nothing for a while, which deposes a working
leader each time a server comes back from a partition. Here a server first asks (Raft thesis, 9.6),
and neither a pre-vote nor a vote is answered while a leader is alive (4.2.3), except when that
leader itself asked for the election (3.10).
"""

from collections.abc import Callable

from wgmap_cluster.log.interface import Role
from wgmap_cluster.log.raft.library import Library, now
from wgmap_cluster.log.raft.messages import (
    AppendReply,
    PreVote,
    PreVoteReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)

_LOST_S = (0.06, 0.2)  # more than a heartbeat; apart, so that one of two campaigns first


class Elections:
    """The election rules of one server."""

    def __init__(self, node: Library, connected: Callable[[str], bool]) -> None:
        self._node, self._connected = node, connected
        self.leader_contact = float("-inf")  # time of the last message from this term's leader
        self._refused = False  # the leader denied being leader, and has sent nothing since
        self._asked_for_election = False  # by the leader; not started yet
        self._transfer_term = 0  # in which this server campaigns because the leader asked for it
        self.member = True  # whether this server may campaign at all
        self._asked_term = 0
        self._granted: set[str] = set()
        self._ask_again = float("-inf")
        self._won_prevote = False
        self._votes: set[str] = set()

    def quorum(self, names: set[str]) -> bool:
        """Tell whether this server and ``names`` are a majority."""
        voters = self._node.voters()
        return len(names & voters) + self.member > (len(voters) + self.member) / 2

    def may_campaign(self) -> bool:
        """Tell whether to campaign now; asks the others first, and is called again later."""
        if not self.member:
            return False
        if self._won_prevote or self._asked_for_election or not self._node.voters():
            if self._asked_for_election:
                self._transfer_term = self._node.term + 1
            self._won_prevote = self._asked_for_election = False
            self._votes = set()
            self._node.counters["elections_started"] += 1
            return True
        if now() >= self._ask_again:
            self._ask()
        return False

    def _ask(self) -> None:
        node = self._node
        node.counters["prevotes"] += 1
        low = node.settings.election_min_s
        self._ask_again = now() + node.rng.uniform(0.5, 1.0) * low
        self._asked_term, self._granted = node.term + 1, set()
        request = PreVote(self._asked_term, node.wal.last, node.wal.entries[-1][2])
        for name in node.voters():
            node.send(name, request)

    @property
    def transfer(self) -> bool:
        """Whether this server campaigns in the present term because the leader asked it to.

        In that term only: where it does not win, it is a candidate like any other afterwards, who
        asks before it campaigns again.
        """
        return self._transfer_term == self._node.term

    def leader_alive(self) -> bool:
        """Tell whether a leader (for a leader: a quorum) was in contact within election_min_s."""
        node, since = self._node, now() - self._node.settings.election_min_s
        if node.leading:
            return self.quorum({peer.id for peer, at in node.answered.items() if at > since})
        return self.leader_contact > since

    def reachable_leader(self) -> str | None:
        """Return another server that leads and can be asked; None where it just refused."""
        leader = self._node.leader
        asks = leader is not None and self._connected(leader) and not self._refused
        return leader if asks else None

    def refused_by(self, name: str) -> None:
        """Take note that ``name`` denies leading: it is not asked until it sends as the leader."""
        self._refused |= name == self._node.leader

    def _up_to_date(self, last_term: int, last_index: int) -> bool:
        last = self._node.wal.entries[-1]
        return (last_term, last_index) >= (last[2], last[1])

    def observe_term(self, term: int) -> bool:
        """Follow a higher term; True if it was higher."""
        if term <= self._node.term:
            return False
        self._node.enter_term(term, None)
        self._node.follow(None)
        self._asked_for_election = False
        return True

    def on_pre_vote(self, name: str, message: PreVote) -> None:
        """Answer yes only where a vote would be given and no leader is alive."""
        granted = (
            message.term > self._node.term
            and self._up_to_date(message.last_term, message.last_index)
            and not self.leader_alive()
        )
        self._node.send(name, PreVoteReply(self._node.term, message.term, granted))

    def on_pre_vote_reply(self, name: str, message: PreVoteReply) -> None:
        """Stand for election when a majority would vote for it."""
        node = self._node
        if not message.granted:
            self.observe_term(message.term)
            return
        if node.leading or message.asked != self._asked_term or self._asked_term != node.term + 1:
            return
        self._granted.add(name)
        if self.quorum(self._granted):
            self._asked_term = 0
            self._won_prevote = True
            node.election_now()

    def on_request_vote(self, name: str, message: RequestVote) -> None:
        """Vote once in a term; durable before the reply leaves."""
        node = self._node
        if message.term > node.term:
            if self.leader_alive() and not message.transfer:
                return
            self.observe_term(message.term)
        if message.term < node.term or node.leading or node.vote not in (None, name):
            return
        if not self._up_to_date(message.last_term, message.last_index):
            return
        node.enter_term(node.term, name)
        node.postpone_election()
        node.send(name, VoteReply(node.term))

    def on_vote(self, name: str, message: VoteReply) -> None:
        """Count each voter once; the library counted each reply."""
        node = self._node
        if message.term != node.term or node.role is not Role.CANDIDATE:
            return
        self._votes.add(name)
        if self.quorum(self._votes):
            node.lead()

    def heard(self, leader: str, term: int) -> None:
        """Follow the leader of ``term``, which is not below the current one."""
        node = self._node
        self.observe_term(term)
        self.leader_contact = now()
        self._refused = False
        self._asked_term, self._won_prevote = 0, False  # answers still on their way are moot
        if not self._asked_for_election:
            node.postpone_election()
        node.follow(leader)

    def lost_leader(self) -> None:
        """Ask soon: the connection to the leader broke, so most likely its process has ended.

        Only a pre-vote: a majority must have lost it, too. A leader that is alive shows itself
        with the next heartbeat, and that postpones the pre-vote.
        """
        self.leader_contact = float("-inf")
        self._node.hasten_election(self._node.rng.uniform(*_LOST_S))

    def on_timeout_now(self, name: str, message: TimeoutNow) -> None:
        """Start an election at once, because the leader wants to hand over."""
        node = self._node
        if message.term == node.term and name == node.leader and self.member:
            self._asked_for_election = True
            node.election_now()

    def refuse_old_leader(self, name: str, round_number: int) -> None:
        """Tell a leader of an old term the new one, so that it steps down."""
        self._node.send(name, AppendReply(self._node.term, round_number, success=False, at=0))
