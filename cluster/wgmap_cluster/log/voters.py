"""The voting members of the embedded log. On etcd, servers have no votes and no ``Voters``.

Every ``deadline_s`` is as in ``log.interface``.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Protocol

from wgmap_cluster.log.interface import Proposal


class VoterChangeError(Exception):
    """A membership change or leadership transfer is not possible now. The message says why."""


@dataclass(frozen=True, slots=True)
class Member:
    """A server of the cluster. ``address`` is its mesh address and Raft port: ``[ADDRESS]:PORT``.

    ``store`` is the ID of the disk that the server had when it became a member, or b"" if that is
    not known. Comparisons ignore it, because callers name a member without knowing it.
    """

    name: str
    address: str
    store: bytes = field(default=b"", compare=False)


class OperatorsVoters(Protocol):
    """The Raft membership methods that operators' requests need. The admin process proxies them."""

    def members(self) -> tuple[Member, ...]:
        """Return the members according to this server's log. Raises LogError if it is stopped."""
        ...

    async def hand_over(self, target: str | None = None, deadline_s: float = 5.0) -> str:
        """Transfer leadership to ``target``, or to any suitable server; return the new leader.

        Works on any server, and does nothing if ``target`` is the leader already. Raises
        VoterChangeError if leadership has not moved in time.
        """
        ...


class Voters(OperatorsVoters, Protocol):
    """The full interface for Raft membership and leadership, which the replica uses."""

    def is_candidate(self) -> bool:
        """Return whether this server is trying to become the leader."""
        ...

    async def add_member(self, member: Member, deadline_s: float = 30.0) -> Proposal:
        """Add a server once it has caught up. It must be running, with an empty state."""
        ...

    async def remove_member(self, name: str, deadline_s: float = 5.0) -> Proposal:
        """Remove a server. The leader cannot be removed: call ``hand_over`` first."""
        ...


def voter_names(voters: OperatorsVoters | None, servers: Iterable[str]) -> set[str]:
    """Return the names of the voting Raft servers; on etcd, which has no votes, all ``servers``."""
    return set(servers) if voters is None else {member.name for member in voters.members()}
