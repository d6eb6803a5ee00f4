"""The invariants of the Raft simulation (Raft paper, figure 3), checked after every step."""

from dataclasses import dataclass, field

from wgmap_cluster.log.interface import Outcome, Proposal
from wgmap_cluster.log.raft import messages
from wgmap_cluster.log.raft.messages import decode
from wgmap_cluster.log.raft.node import RaftNode


class ViolationError(BaseException):
    """A Raft invariant is violated. The exception guard around ``apply`` must not catch it."""


@dataclass
class Checks:
    """The history of a run, and the invariants over it."""

    applied: dict[int, bytes] = field(default_factory=dict)  # index -> command, of any server
    where: dict[bytes, int] = field(default_factory=dict)
    acknowledged: dict[int, bytes] = field(default_factory=dict)
    last_acknowledged: int = 0
    refused: set[bytes] = field(default_factory=set)
    leaders: dict[int, str] = field(default_factory=dict)  # term -> leader
    by_term: dict[int, int] = field(default_factory=dict)  # index -> applied first in this term
    votes: dict[tuple[str, int], str] = field(default_factory=dict)  # (voter, term) -> candidate
    counts: dict[str, int] = field(default_factory=dict)

    def count(self, what: str) -> None:
        self.counts[what] = self.counts.get(what, 0) + 1

    def require(self, condition: bool, text: str) -> None:
        if not condition:
            raise ViolationError(text)

    # State machine safety: one command per index, once, and never one that was refused.
    def on_apply(self, server: str, index: int, command: bytes) -> None:
        known = self.applied.setdefault(index, command)
        self.by_term.setdefault(index, max(self.leaders, default=0))
        self.require(known == command, f"{server} applied {command!r} at {index}, not {known!r}")
        self.where.setdefault(command, index)
        self.require(command not in self.refused, f"{command!r} was NOT_APPLIED, is at {index}")

    def on_restore(self, server: str, rows: list[tuple[int, bytes]]) -> None:
        self.count("restores")
        last = max((index for index, _ in rows), default=0)
        wanted = [(i, c) for i, c in sorted(self.applied.items()) if i <= last]
        odd = sorted(set(rows) ^ set(wanted))
        self.require(rows == wanted, f"{server} restored what never was (up to {last}): {odd}")

    # A server votes once in a term, even across restarts.
    def on_frame(self, sender: str, receiver: str, data: bytes) -> None:
        match decode(data):
            case messages.VoteReply(term=term):
                self._voted(sender, term, receiver)
            case messages.RequestVote(term=term):
                self._voted(sender, term, sender)
            case messages.InstallSnapshot():
                self.count("chunks")
            case _:
                pass

    def _voted(self, voter: str, term: int, candidate: str) -> None:
        known = self.votes.setdefault((voter, term), candidate)
        self.require(known == candidate, f"{voter} voted {known} and {candidate} in term {term}")

    # Election Safety and Leader Completeness.
    def on_leader(self, node: RaftNode) -> None:
        known = self.leaders.get(node.term)
        self.require(known in (None, node.name), f"{known} and {node.name} lead term {node.term}")
        if known is None:
            self.leaders[node.term] = node.name
            self._complete(node)

    def _complete(self, node: RaftNode) -> None:
        """Check that a new leader has all entries that were applied up to its term."""
        first, held = node.wal.first, {index: command for command, index, _ in node.wal.entries}
        for index, command in self.applied.items():
            if index > first and self.by_term[index] <= node.term:
                text = f"leader {node.name} of term {node.term} lacks {command!r} at {index}"
                self.require(held.get(index, b"")[1:] == command, text)

    # Outcomes are truthful, and reads are linearizable.
    def on_outcome(self, command: bytes, proposal: Proposal) -> None:
        self.count(proposal.outcome.value)
        if proposal.outcome is Outcome.APPLIED:
            index = proposal.index
            self.require(self.applied.get(index) == command, f"{command!r} is not at {index}")
            self.require(proposal.result == ("at", index, command), "the result of another command")
            self.acknowledged[index] = command
            self.last_acknowledged = max(self.last_acknowledged, index)
        elif proposal.outcome is Outcome.NOT_APPLIED:
            at = self.where.get(command)
            self.require(at is None, f"{command!r} was NOT_APPLIED ({proposal.reason}), is at {at}")
            self.refused.add(command)

    def on_read(self, node: RaftNode, at: int | None, floor: int) -> None:
        self.count("reads" if at is not None else "reads refused")
        if at is not None:
            self.require(at >= floor, f"{node.name} read at {at}, {floor} was acknowledged before")
            self.require(
                node.last_applied >= at, f"{node.name} read at {at}, applied {node.last_applied}"
            )

    def on_step(self, node: RaftNode, before: tuple[int, int, int]) -> None:
        term, commit, applied = before
        self.require(node.term >= term, f"{node.name}: term back from {term} to {node.term}")
        self.require(node.commit_index >= commit, f"{node.name}: commit back from {commit}")
        self.require(node.last_applied >= applied, f"{node.name}: applied back from {applied}")
        self.require(
            node.last_applied <= node.commit_index <= node.wal.last, f"{node.name}: beyond its log"
        )
        if node.is_leader:
            self.on_leader(node)

    def logs_match(self, nodes: list[RaftNode]) -> None:
        """Log Matching: entries with equal index and term have equal commands."""
        known: dict[tuple[int, int], bytes] = {}
        for node in nodes:
            for command, index, term in node.wal.entries[1:]:
                text = f"two entries {index} of term {term}"
                self.require(known.setdefault((index, term), command) == command, text)
