"""The single entry point for commands into the log.

A server must stop at a command that is too new for it (``state.commands``). So during a rolling
upgrade a command is proposed only if every member supports its version. Each server announces its
version in its note, and a server without a note counts as outdated.
"""

import asyncio
from collections.abc import Mapping

import msgspec

from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.log.interface import MemberStatus, OperatorsLog, Outcome, Proposal
from wgmap_cluster.state import searches
from wgmap_cluster.state.commands import (
    Command,
    Expire,
    Invite,
    Join,
    JoinServer,
    Origin,
    Register,
    SetPresence,
    encode,
    version_of,
)
from wgmap_cluster.state.rows import Author
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.notes import ClusterTime, ServerNote

RETRY_DEADLINE_S = 1.5  # for all attempts at one command together
MAX_ATTEMPTS = 3
RETRY_S = 0.02  # between two attempts


class UpgradeRequiredError(UnavailableError):
    """A member must be upgraded before this command can be used."""


class Proposer:
    """Proposes commands on behalf of agents, operators and the server's own housekeeping."""

    def __init__(self, name: str, log: OperatorsLog) -> None:
        """``name`` is this server's name."""
        self.name = name
        self._log = log
        self._time = ClusterTime(log)

    def origin(self, operator: str = "wgmap", author: Author = Author.OPERATOR) -> Origin:
        """Return a command's origin for the audit trail. The default is the server itself."""
        return Origin(self.name, operator, self._time.isoformat(), author=author)

    async def complete(self, state: State, command: Command) -> Command:
        """Return a command with the results of its ``searches``. Other tasks run meanwhile."""
        search = searches.complete(state, self._with_wall_time(command))
        while (completed := searches.advance(search)) is None:  # noqa: ASYNC110  # It does work.
            await asyncio.sleep(0)
        return completed

    async def propose(self, command: Command, deadline_s: float = 1.5) -> Proposal:
        """Commit a command and wait until it is applied here; see ``OperatorsLog.propose``.

        Raises UpgradeRequiredError, or CommandError if the command is too large for the log. In
        both cases nothing was proposed.
        """
        command = self._with_wall_time(command)
        version = version_of(command)
        if version > 1:
            require_version_support(version, self._log.status().others)
        return await self._log.propose(encode(command), deadline_s)

    def _with_wall_time(self, command: Command) -> Command:
        if isinstance(command, Expire | Invite | Join | JoinServer | SetPresence):
            return msgspec.structs.replace(command, wall_s=int(self._time.unix_time()))
        if isinstance(command, Register):
            return msgspec.structs.replace(command, wall_s=int(self._time.estimate()))
        return command

    async def propose_with_retry(self, command: Command) -> Proposal:
        """Propose an idempotent command, and retry if it fails, as it does when the leader dies.

        An earlier attempt may have been committed, which is harmless. Without these retries, the
        agent's traffic would wait for the agent's own, slower retransmission.
        """
        deadline = now() + RETRY_DEADLINE_S
        attempts = 1
        while True:
            proposal = await self.propose(command, deadline - now())
            is_final = proposal.outcome is Outcome.APPLIED or attempts >= MAX_ATTEMPTS
            if is_final or now() + 2 * RETRY_S >= deadline:
                return proposal
            attempts += 1
            await asyncio.sleep(RETRY_S)


def require_version_support(version: int, others: Mapping[str, MemberStatus]) -> None:
    """Raise UpgradeRequiredError unless the other members support ``version``. This server does."""
    notes = {name: ServerNote.decode(other.note) for name, other in others.items()}
    if outdated := sorted(name for name, note in notes.items() if not note or note.reads < version):
        raise UpgradeRequiredError(
            f"not every server supports this command; upgrade {', '.join(outdated)}"
        )
