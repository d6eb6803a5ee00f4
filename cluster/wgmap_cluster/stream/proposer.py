"""What a server gives to the log: its note, and commands, for which this is the one way in.

While servers are upgraded one by one, a new command is used only when every server reads it: one
that met a command it does not read would have to stop (``state.commands``). Each says in its note
what it reads; one that is silent is taken for an old one.
"""

import asyncio
import shutil
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Self

import msgspec

from wgmap import __version__
from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.log.interface import Member, MemberStatus, OperatorsLog, Outcome, Proposal
from wgmap_cluster.state.commands import VERSION, Command, Origin, encode, version_of

INSIST_S = 1.5  # for all attempts at one command
ATTEMPTS = 3
RETRY_S = 0.02  # between them


class UpgradeRequiredError(UnavailableError):
    """Some server has to be upgraded before this command may be used."""


class ServerNote(msgspec.Struct, frozen=True, array_like=True):
    """What a server publishes about itself (``ReplicatedLog.publish``): others cannot know it.

    Sent unreliably, so it may be half a second old. A later version may add fields at the end; this
    one passes them by.
    """

    applied: int  # index of the last command that this server applied
    authoritative: bool  # whether its answers are authoritative (the lease holds)
    reachable_agents: int | None  # control peers with a recent handshake; None: not known
    candidate: bool = False  # whether it is trying to become the leader
    served: int | None = None  # all its responders answer with what this index has; None: none does
    reads: int = VERSION  # the newest version of commands that it reads
    release: str = __version__  # which one its process runs
    free_bytes: int | None = None  # on the file system of its state directory
    wall_s: int | None = None  # its wall clock, since 1970: only to warn operators of a wrong one

    def encode(self) -> bytes:
        """Write the note."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Self | None:
        """Read a note; None for none (b"") and for what is not understood."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.DecodeError:
            return None


def free_bytes(directory: Path) -> int | None:
    """Return the free space, None if unknown; in whole MiB, so that notes seldom change."""
    try:
        return shutil.disk_usage(directory).free >> 20 << 20
    except OSError:
        return None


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

        Raises UpgradeRequiredError, and CommandError for what is larger than the log takes: in both
        cases nothing was proposed.
        """
        version = version_of(command)
        if version > 1:
            require_version_support(
                version, self.name, self._log.members(), self._log.status().others
            )
        return await self._log.propose(encode(command), deadline_s)

    async def propose_with_retry(self, command: Command) -> Proposal:
        """Propose what may be repeated, and again where a leader took it along when it died.

        It may have been committed after all, which does no harm. The agent itself would repeat it
        only later, and its flows would wait meanwhile.
        """
        end, attempts = now() + INSIST_S, 1
        while True:
            proposal = await self.propose(command, end - now())
            over = proposal.outcome is Outcome.APPLIED or attempts >= ATTEMPTS
            if over or now() + 2 * RETRY_S >= end:
                return proposal
            attempts += 1
            await asyncio.sleep(RETRY_S)


def require_version_support(
    version: int, own: str, members: Iterable[Member], others: Mapping[str, MemberStatus]
) -> None:
    """See to it that all members read a version of commands; raises UpgradeRequiredError."""
    notes = {name: ServerNote.decode(other.note) for name, other in others.items()}
    ready = {own, *(name for name, note in notes.items() if note and note.reads >= version)}
    if behind := sorted({member.name for member in members} - ready):
        raise UpgradeRequiredError(
            f"not every server supports this command; upgrade {', '.join(behind)}"
        )
