"""The single entry point for commands into the log, and the note that each server publishes.

A server must stop at a command that is too new for it (``state.commands``). So during a rolling
upgrade a command is proposed only if every member supports its version. Each server announces its
version in its note, and a server without a note counts as outdated.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from statistics import median_high, median_low
from typing import Self

import msgspec

from wgmap import __version__
from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.log.interface import LogStatus, MemberStatus, OperatorsLog, Outcome, Proposal
from wgmap_cluster.state import searches
from wgmap_cluster.state.commands import (
    VERSION,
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

RETRY_DEADLINE_S = 1.5  # for all attempts at one command together
MAX_ATTEMPTS = 3
RETRY_S = 0.02  # between two attempts
SAME_TIME_S = 3.0  # Clocks that differ by less agree, because a note is rounded and delayed.


class UpgradeRequiredError(UnavailableError):
    """A member must be upgraded before this command can be used."""


class ServerNote(msgspec.Struct, frozen=True, array_like=True):
    """The local status that a server publishes to the others (``ReplicatedLog.publish``).

    A note is not replicated, and may be half a second old. Later versions may append fields, which
    this version ignores.
    """

    applied: int  # index of the last command that this server applied
    authoritative: bool  # whether its answers are authoritative (the lease holds)
    reachable_agents: int | None  # control peers with a recent handshake; None if unknown
    candidate: bool = False  # whether it is trying to become the leader
    served: int | None = None  # the index that all its responders have reached; None without any
    reads: int = VERSION  # the newest version of commands that it supports
    release: str = __version__  # of the running process
    free_bytes: int | None = None  # on the file system of its state directory
    wall_s: int | None = None  # its Unix time, for ``ClusterTime`` and to warn of clock skew
    fsync_s: float | None = None  # LogStatus.fsync_s, rounded so that notes seldom change
    newcomers: tuple[str, ...] = ()  # servers without a vote to which it has a tunnel
    evicts_subscriptions: bool = False  # whether its responder has lately had no room for them
    is_deaf: bool = False  # whether it leads, and the servers hear no host
    certificates: dict[str, int] = {}  # ``certificates.read_expiries``
    backup_time: int | None = None  # ``state_dir.backup_time``; None if backups are switched off

    def encode(self) -> bytes:
        """Encode the note as msgpack."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Self | None:
        """Decode a note. Return None if it is empty or malformed."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.DecodeError:
            return None


def connected_notes(status: LogStatus) -> dict[str, ServerNote]:
    """Return the notes of the other servers that are connected, by name."""
    connected = {name: other for name, other in status.others.items() if other.connected}
    notes = {name: ServerNote.decode(other.note) for name, other in connected.items()}
    return {name: note for name, note in notes.items() if note is not None}


class ClusterTime:
    """The cluster's time of day: the median of the connected servers, which outvotes a wrong clock.

    Tokens, invitations and records use no other. Of an even number of clocks the later middle one
    counts, so that a tie can end a right early, but never extend it.
    """

    def __init__(self, log: OperatorsLog) -> None:
        self._log = log
        self._read_at: dict[tuple[str, int], float] = {}  # by a server and the time in its note
        self._offset_s = 0.0  # from ``now`` to Unix time
        self._offset_until = 0.0

    def unix_time(self) -> float:
        """Return the seconds since 1970."""
        return median_high(self._clocks())

    def estimate(self) -> float:
        """Return ``unix_time`` for a hot path: the clocks are compared only once in a second."""
        time = now()
        if time >= self._offset_until:
            self._offset_s = self.unix_time() - time
            self._offset_until = time + 1
        return time + self._offset_s

    def deadline(self, valid_s: int) -> int:
        """Return the Unix time at which a right ends that begins now."""
        return round(median_low(self._clocks())) + valid_s

    def isoformat(self, timespec: str = "seconds") -> str:
        """Return the time as in RFC 3339."""
        return datetime.fromtimestamp(self.unix_time(), UTC).isoformat(timespec=timespec)

    def _clocks(self) -> list[float]:
        """Estimate each server's clock. It runs on while its note is not renewed."""
        time = now()
        with suppress(UnavailableError):  # While the replica restarts, the last notes hold.
            notes = connected_notes(self._log.status())
            readings = [(name, note.wall_s) for name, note in notes.items() if note.wall_s]
            self._read_at = {reading: self._read_at.get(reading, time) for reading in readings}
        own = datetime.now(UTC).timestamp()
        others = (wall_s + (time - read_at) for (_, wall_s), read_at in self._read_at.items())
        return [own, *(own if abs(other - own) < SAME_TIME_S else other for other in others)]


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
