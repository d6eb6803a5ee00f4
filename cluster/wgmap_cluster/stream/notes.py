"""The status note that each server publishes, and the cluster's wall time derived from them."""

from contextlib import suppress
from datetime import UTC, datetime
from statistics import median_high, median_low
from typing import Self

import msgspec

from wgmap import __version__
from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.log.interface import LogReader, LogStatus
from wgmap_cluster.state.commands import (
    VERSION,
)
from wgmap_cluster.stream.messages import UnconfirmedHost

SAME_TIME_S = 3.0  # Clocks that differ by less agree, because a note is rounded and delayed.


class ServerNote(msgspec.Struct, frozen=True, array_like=True):
    """The local status that a server publishes to the others (``ReplicatedLog.publish``).

    A note is not replicated, and may be half a second old. Later versions may append fields, which
    this version ignores.
    """

    applied: int  # index of the last command that this server applied
    authoritative: bool  # whether its answers are authoritative (the lease holds)
    reachable_agents: int | None  # control peers with a recent handshake; None if unknown
    candidate: bool = False  # whether it is trying to become the leader
    served: int | None = None  # the index that all its responders have reached; None if one is down
    reads: int = VERSION  # the newest version of commands and rows that it supports
    release: str = __version__  # of the running process
    free_bytes: int | None = None  # on the file system of its state directory
    wall_s: int | None = None  # its Unix time, for ``ClusterTime`` and to warn of clock skew
    fsync_s: float | None = None  # LogStatus.fsync_s, rounded so that notes seldom change
    newcomers: tuple[str, ...] = ()  # servers without a vote to which it has a tunnel
    refuses_subscriptions: bool = False  # whether its responder's table was full lately
    is_deaf: bool = False  # whether it leads, and no server receives packets from any host
    certificates: dict[str, int] = {}  # ``certificates.read_expiries``
    backup_time: int | None = None  # ``state_dir.backup_time``; None if backups are switched off
    encrypts_backups: bool = False  # whether ``backup.encrypt_to`` is set
    is_userspace: bool = False  # whether its control tunnels use wireguard-go
    # Whether the log lacks bytes that it relayed for a suspended tenant, or before it was retired.
    owes_usage: bool = False
    silent_responders: tuple[str, ...] = ()  # those of several that are down, hung or loading
    unconfirmed: tuple[UnconfirmedHost, ...] = ()  # a few that are overdue, and can be reached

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


def outdated_servers(log: LogReader, version: int) -> list[str]:
    """Return the other servers that are not known to read a format version.

    A disconnected server is among them, because it may have been stopped for a rollback.
    """
    status = log.status()
    notes = connected_notes(status)
    able = {name for name, note in notes.items() if note.reads >= version}
    return sorted(status.others.keys() - able)


class ClusterTime:
    """The cluster's time of day: the median of the connected servers, which outvotes a wrong clock.

    Tokens, invitations and records use no other. Of an even number of clocks the later middle one
    counts, so that a tie can end a right early, but never extend it.
    """

    def __init__(self, log: LogReader) -> None:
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
        """Return the Unix time at which a token or invitation that is created now expires."""
        return round(median_low(self._clocks())) + valid_s

    def month(self) -> int:
        """Return the month of the calendar (UTC), as ``rows.Month`` counts it."""
        today = datetime.fromtimestamp(self.unix_time(), UTC)
        return 12 * today.year + today.month - 1

    def isoformat(self, timespec: str = "seconds") -> str:
        """Return the time as in RFC 3339."""
        return datetime.fromtimestamp(self.unix_time(), UTC).isoformat(timespec=timespec)

    def _clocks(self) -> list[float]:
        """Estimate each server's wall clock, extrapolated from the time in its last note."""
        time = now()
        with suppress(UnavailableError):  # While the replica restarts, the last notes hold.
            notes = connected_notes(self._log.status())
            readings = [(name, note.wall_s) for name, note in notes.items() if note.wall_s]
            self._read_at = {reading: self._read_at.get(reading, time) for reading in readings}
        own = datetime.now(UTC).timestamp()
        others = (wall_s + (time - read_at) for (_, wall_s), read_at in self._read_at.items())
        return [own, *(own if abs(other - own) < SAME_TIME_S else other for other in others)]
