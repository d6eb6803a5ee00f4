"""The one way for commands into the log; here it is decided whether a command may be proposed.

While servers are upgraded one by one, a new command is used only when every server reads it: one
that met a command it does not read would have to stop (``state.commands``). Each says in its note
what it reads; one that is silent is taken for an old one.
"""

import asyncio
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.raft.interface import Member, MemberStatus, OperatorsLog, Outcome, Proposal
from wgmap_cluster.state.commands import Command, Origin, encode, version_of
from wgmap_cluster.stream.notes import ServerNote


class NotReadByAllError(UnavailableError):
    """Some server has to be upgraded before this command may be used."""


INSIST_S = 1.5  # for all attempts at one command
ATTEMPTS = 3
AGAIN_S = 0.02  # between them


class Proposer:
    """Proposes the commands of one server: of agents, of operators and of its housekeeping."""

    def __init__(self, name: str, log: OperatorsLog) -> None:
        """``name`` is this server, which reads whatever it proposes."""
        self.name = name
        self._log = log

    def origin(self, operator: str = "wgmap") -> Origin:
        """Return who asks, for the audit trail; by default the server itself."""
        return Origin(self.name, operator, datetime.now(UTC).isoformat(timespec="seconds"))

    async def propose(self, command: Command, deadline_s: float = 1.5) -> Proposal:
        """Have a command committed and applied here; see OperatorsLog.propose.

        Raises NotReadByAllError, and CommandError for what is larger than the log takes: in both
        cases nothing was proposed.
        """
        version = version_of(command)
        if version > 1:
            require_all_read(version, self.name, self._log.members(), self._log.status().others)
        return await self._log.propose(encode(command), deadline_s)

    async def insist(self, command: Command) -> Proposal:
        """Propose what may be repeated, and again where a leader took it along when it died.

        It may have been committed after all, which does no harm. The agent itself would repeat it
        only later, and its flows would wait meanwhile.
        """
        end, attempts = now() + INSIST_S, 1
        while True:
            proposal = await self.propose(command, end - now())
            over = proposal.outcome is Outcome.APPLIED or attempts >= ATTEMPTS
            if over or now() + 2 * AGAIN_S >= end:
                return proposal
            attempts += 1
            await asyncio.sleep(AGAIN_S)


def require_all_read(
    version: int, own: str, members: Iterable[Member], others: Mapping[str, MemberStatus]
) -> None:
    """See to it that all members read a version of commands; raises NotReadByAllError."""
    notes = {name: ServerNote.decode(other.note) for name, other in others.items()}
    ready = {own, *(name for name, note in notes.items() if note and note.reads >= version)}
    if behind := sorted({member.name for member in members} - ready):
        raise NotReadByAllError(
            f"not every server supports this command; upgrade {', '.join(behind)}"
        )
