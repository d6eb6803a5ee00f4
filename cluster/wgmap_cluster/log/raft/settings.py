"""Timeouts and limits of the replicated log."""

from dataclasses import dataclass

MIB = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Settings:
    """Timeouts and limits, which must be equal on all servers. Raises ValueError if inconsistent.

    ``fallback_s`` may not exceed ``election_min_s``, so that a leader without a quorum steps down
    before its followers time out and elect another. Followers whose connection breaks are faster
    than that. This is still safe, because the old leader can do nothing without a quorum.

    Slow disks and long round trips extend the timeouts; see ``timeouts``.
    """

    heartbeat_s: float = 0.05
    election_min_s: float = 0.4  # The election timeout is random within this range.
    election_max_s: float = 0.8
    election_floor_s: float = 0.0  # An operator raises election_min_s to this, as measurements do.
    election_limit_s: float = 8.0  # Measurements raise election_min_s to at most this.
    fallback_s: float = 0.4  # A leader steps down after this long without a quorum.
    connect_timeout_s: float = 1.0  # for connecting, and for the hello
    connection_timeout_s: float = 1.5  # A connection is closed after this much silence.
    retry_s: float = 0.3  # between connection attempts
    note_interval_s: float = 0.4
    # A snapshot transfer without progress for this long restarts, and stops delaying compaction.
    install_timeout_s: float = 30.0

    snapshot_entries: int = 50_000  # Take a snapshot after applying this many entries,
    snapshot_bytes: int = 64 * MIB  # or when the write-ahead log reaches this size.
    retain_entries: int = 5_000  # kept although a snapshot covers them, for lagging followers

    batch_bytes: int = 64 * 1024  # entries in one AppendEntries
    window_bytes: int = MIB  # data in flight to one follower
    chunk_bytes: int = 64 * 1024  # snapshot data in one InstallSnapshot
    apply_batch: int = 2_000  # entries applied in one tick,
    apply_s: float = 0.02  # unless they take longer than this: heartbeats wait for them
    # A busy leader delays its next tick by gather_s for each uncommitted entry, to batch more work
    # into one fsync. The delay is capped, because acknowledgements wait for it too.
    gather_s: float = 0.0003
    gather_max_s: float = 0.002

    # Beyond these limits, proposals and reads are rejected at once.
    pending_limit: int = 16_384  # pending proposals on this server, and likewise pending reads
    pending_bytes: int = 64 * MIB  # total size of the pending proposals
    uncommitted_limit: int = 50_000  # uncommitted entries in the leader's log
    uncommitted_bytes: int = 64 * MIB  # total size of those entries

    def __post_init__(self) -> None:
        if not 3 * self.heartbeat_s < self.election_min_s < self.election_max_s:
            msg = "want 3 * heartbeat_s < election_min_s < election_max_s"
            raise ValueError(msg)
        if self.fallback_s > self.election_min_s:
            msg = "fallback_s exceeds election_min_s"
            raise ValueError(msg)
        if self.connection_timeout_s < self.election_max_s:
            msg = "connection_timeout_s is below election_max_s"
            raise ValueError(msg)
