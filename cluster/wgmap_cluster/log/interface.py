"""The interface of the replicated log: all that the rest of a map server may depend on.

A server proposes opaque bytes, which Raft calls a *command* and wgmap fills with rows
(``state.entries``). The log commits them, and every server applies them to its
``StateMachine`` in the same order. There are two engines, ``raft.log.RaftLog`` and
``etcd.log.EtcdLog``, and docs/internals/replication.md lists their guarantees. A *quorum* is a
majority of the servers on the first, and of etcd's members on the second.

Only in ``OperatorsLog.submit`` does "command" mean something else: a request of ``state.commands``,
such as to enrol a peer. A server turns that request into rows, and passes those to ``propose``.

Every ``deadline_s`` is a timeout in seconds. Except in ``ask``, the log adds
``LogStatus.extension_s`` to it, which is 0 unless disks or paths are slow.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple, Protocol

from msgspec import Struct

from wgmap.daemon.metrics.histogram import Buckets

MAX_ENTRY_BYTES = 1024 * 1024
MAX_NOTE_BYTES = 1024
MAX_ASK_BYTES = 64 * 1024  # for a request, and for a reply
# Requests from one server to another that wait for a reply. Each user of ``ask`` keeps to its own
# part of these, so that tenants' queries cannot crowd out forwarded commands.
MAX_ASKS = 32
NOT_RUNNING = "the log does not run"


class Outcome(Enum):
    """Whether a command proposed to the log was applied, was not applied, or may have been."""

    APPLIED = "applied"
    NOT_APPLIED = "not applied"  # The command will never be applied.
    UNKNOWN = "unknown"  # The command may have been applied, or may still be.


class LogError(Exception):
    """A fatal error of the log, such as a failing disk or a corrupt file. The process must exit."""


class TemporaryError(LogError):
    """A fatal error whose cause may go away, such as a full disk. A restart can succeed."""


class CannotApplyError(LogError):
    """This release cannot apply a committed entry. Other servers may, so it is never skipped."""

    def __init__(self, index: int, reason: str) -> None:
        super().__init__(
            f"cannot apply entry {index} of the log ({reason}); the data is kept:"
            " run the other servers' release here, or replace this server"
        )


class Proposal(Struct, frozen=True):
    """The result of proposing a command. ``index`` and ``result`` are set only for APPLIED."""

    outcome: Outcome
    index: int = 0  # the command's position in the log
    result: object = None  # the return value of StateMachine.apply on this server
    reason: str = ""  # for other outcomes, an explanation for the operator


class Cause(Enum):
    """The reason why one server refuses a connection with another. Values are sent on the wire."""

    WIPED = "wiped"  # Its disk is not the disk with which it became a member.
    OTHER_CLUSTER = "other cluster"
    TOO_OLD = "too old"  # It supports no protocol version that the other server supports.
    REMOVED = "removed"


@dataclass(frozen=True, slots=True)
class Refusal:
    """A refused connection. ``cause`` applies to ``server``, which may be either end."""

    cause: Cause
    server: str


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """This server's view of another server."""

    name: str
    connected: bool
    note: bytes  # its latest note (see ReplicatedLog.publish), or b"" if none has arrived
    refusal: Refusal | None = None  # set while one of the two servers refuses the other


class Problem(NamedTuple):
    """A health problem (``what``) and its remedy (``fix``).

    Problems are told apart by ``fix``, because ``what`` may contain changing numbers.
    """

    what: str
    fix: str


@dataclass(frozen=True, slots=True)
class LogStatus:
    """The current state of the log on this server, cheap enough to poll ten times a second."""

    leader: str | None  # the server that keeps the clock; None while no changes are possible
    term: int  # rises whenever the leader changes
    applied: int  # the index of the last applied entry
    others: dict[str, MemberStatus] = field(default_factory=dict)  # all members but this server
    removed: bool = False  # This server has learned that it is no longer a member.
    problems: tuple[Problem, ...] = ()  # those that only the engine can name, most urgent first
    fsync_s: float = 0.0  # the median duration of this server's last fsyncs
    extension_s: float = 0.0  # added to deadlines now, because of slow disks or long round trips
    is_replaying: bool = False  # After a start, the state passes through its former values.


class StateMachine(Protocol):
    """The replicated state. It is deterministic: it reads no clock, randomness or configuration."""

    def apply(self, index: int, command: bytes, /) -> object:
        """Apply a committed command and return its result.

        After any exception this server applies nothing more, writes no snapshot, and exits.
        """
        ...

    def snapshot(self) -> Iterable[bytes]:
        """Return the state, serialized in chunks of at most 64 KiB.

        The call runs on the event loop and makes a shallow copy, in O(n). A thread consumes the
        chunks later, while further commands are applied.
        """
        ...

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        """Read the chunks that ``snapshot`` produced, in any thread, without changing the state.

        Returns a function for the event loop, which replaces the whole state with them at once.
        Raises ValueError if this version cannot read them.
        """
        ...


class LogReader(Protocol):
    """The read-only methods of the replicated log."""

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        """Wait until this server has applied every entry that was committed before the call.

        A read of the local state is then linearizable. Returns the applied index, or None if no
        quorum answered in time.
        """
        ...

    def status(self) -> LogStatus:
        """Return the current state of the log on this server."""
        ...

    async def ask(self, name: str, request: bytes, deadline_s: float = 1.0) -> bytes | None:
        """Send a request directly to the server ``name``; return its reply, or None on timeout.

        The request is not replicated. Request and reply are limited to 64 KiB each. The result is
        also None beyond that or beyond MAX_ASKS, and as soon as the engine knows that no reply can
        come. A request is handled at most once.
        """
        ...


class OperatorsLog(LogReader, Protocol):
    """The log's interface for submitting commands: ``replica.decider``, or the admin's proxy."""

    async def submit(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """Submit a command of ``state.commands``, and wait until this server has applied its rows.

        The result of an APPLIED proposal is ``Done`` or ``Refused``. This server begins no attempt
        after ``deadline_s``, but the one that is under way may take as long again.
        """
        ...


class ReplicatedLog(LogReader, Protocol):
    """The replicated log's full interface. Use it only on the event loop that started it."""

    async def start(self) -> None:
        """Begin to restore the state, and connect. Raises LogError."""
        ...

    async def stop(self) -> None:
        """Disconnect, and end all calls that wait. Idempotent."""
        ...

    async def propose(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """Commit a command (encoded rows), and wait until it is applied here. Any server may call.

        Returns within ``deadline_s``. An APPLIED command is on the disks of a quorum and applied
        on this server. Raises ValueError if the command exceeds MAX_ENTRY_BYTES.
        """
        ...

    def histograms(self) -> dict[str, Buckets]:
        """Return latency histograms by name. Each engine has its own."""
        ...

    def stats(self) -> dict[str, int]:
        """Return gauges and counters by name; empty while the log is stopped.

        Every engine has the gauge ``is_leader``. Counters start with the process.
        admin/metrics.py describes them all.
        """
        ...

    def publish(self, note: bytes) -> None:
        """Set this server's status note (at most 1 KiB), which the others see in ``status()``.

        The note is not replicated. It is sent without acknowledgement, about twice a second.
        """
        ...

    def on_asked(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Set the handler for other servers' requests (``ask``). It must return within seconds."""
        ...


async def empty_reply(_request: bytes) -> bytes:
    """Return an empty reply to another server's request: the default handler for ``ask``."""
    return b""


def check_command(command: bytes) -> None:
    """Raise ValueError if a command is too large."""
    if len(command) > MAX_ENTRY_BYTES:
        raise ValueError(f"a command of {len(command)} bytes; at most {MAX_ENTRY_BYTES}")


def check_note(note: bytes) -> None:
    """Raise ValueError if a server's status note exceeds MAX_NOTE_BYTES."""
    if len(note) > MAX_NOTE_BYTES:
        raise ValueError(f"a note of {len(note)} bytes; at most {MAX_NOTE_BYTES}")
