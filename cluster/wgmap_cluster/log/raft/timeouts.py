"""Raft's timeouts, which follow the measured fsync times and round trips.

A server is silent during its fsync. With fixed timeouts, disks that are slower than the election
timeout would depose every leader. So the timeouts grow with the delay of the fastest quorum. A slow
minority changes nothing for the others, which still replace a leader whose disk blocks.

Safety does not depend on any of these values (Raft paper, 5.6).
"""

import statistics
from collections import deque
from collections.abc import Iterable

from wgmap_cluster.log.raft.settings import Settings

_SAMPLES = 3  # An idle server syncs twice in 5 s, so it forgets a slow fsync within 10 s.
# A vote takes a round trip and up to three fsyncs: the candidate's, a running one of the voter, and
# that of the vote. The rest is a margin.
_FSYNCS_PER_TIMEOUT = 4
_ROUND_TRIPS_PER_TIMEOUT = 2
_LEADER_FSYNCS_PER_TIMEOUT = 2  # So a leader may be twice as slow as the fastest quorum.
# A forwarded proposal takes four hops, and each may wait for an fsync at both ends.
_TIMEOUTS_PER_PROPOSAL = 2


class Timeouts:
    """The current timeouts of one server, in seconds. ``Settings`` has their lower bounds.

    Attributes:
        election_min_s: The lower end of the election timeout's range.
        election_max_s: The upper end of that range.
        fallback_s: A leader steps down after this long without a quorum.
        extension_s: The time that is added to the deadlines of proposals and reads, and to the
            timeout of connections. It is 0 while the election timeout is not raised.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._fsyncs_s = deque([0.0] * _SAMPLES, maxlen=_SAMPLES)
        self._reported_s: dict[str, float] = {}  # the other servers' peak_fsync_s, by name
        self.election_min_s = settings.election_min_s
        self.election_max_s = settings.election_max_s
        self.fallback_s = settings.fallback_s
        self.extension_s = 0.0
        self.update((), quorum=1)

    @property
    def peak_fsync_s(self) -> float:
        """The longest of this server's last fsyncs. Timeouts follow it, so they rise at once."""
        return max(self._fsyncs_s)

    @property
    def typical_fsync_s(self) -> float:
        """The median of this server's last fsyncs, for operators. It ignores a single stall."""
        return statistics.median(self._fsyncs_s)

    @property
    def connection_s(self) -> float:
        """The idle timeout of a connection between Raft servers, in seconds."""
        return self._settings.connection_timeout_s + self.extension_s

    def should_lead(self, name: str) -> bool:
        """Return whether the disk of ``name`` is fast enough to lead, and this server's is not."""
        limit_s = self.election_min_s / _LEADER_FSYNCS_PER_TIMEOUT
        return self._reported_s.get(name, 0.0) < limit_s < self.typical_fsync_s

    def on_fsync(self, duration_s: float) -> None:
        """Record an fsync of this server."""
        self._fsyncs_s.append(duration_s)

    def on_report(self, name: str, peak_fsync_s: float) -> None:
        """Record the fsync time that the server ``name`` has reported."""
        self._reported_s[name] = peak_fsync_s

    def update(self, round_trips_s: Iterable[tuple[str, float]], quorum: int) -> None:
        """Compute the timeouts from (name, round trip) of each other voter that is connected.

        ``quorum`` is the number of servers in a majority. If fewer are connected, all count.
        """
        settings = self._settings
        own_s = self._timeout_for(self.peak_fsync_s, 0.0)
        needed_s = [own_s]
        for name, round_trip_s in round_trips_s:
            needed_s.append(self._timeout_for(self._reported_s.get(name, 0.0), round_trip_s))
        fastest_quorum_s = sorted(needed_s)[:quorum]
        self.election_min_s = fastest_quorum_s[-1]
        factor = self.election_min_s / settings.election_min_s
        self.election_max_s = factor * settings.election_max_s
        # A leader reads no replies during its own fsync, so that time is not the followers' fault.
        blocked_s = min(self.peak_fsync_s, settings.election_limit_s)
        self.fallback_s = factor * settings.fallback_s + blocked_s
        # This server's requests wait for its own disk too, even if the quorum does not.
        excess_s = max(self.election_min_s, own_s) - settings.election_min_s
        self.extension_s = _TIMEOUTS_PER_PROPOSAL * excess_s

    def _timeout_for(self, fsync_s: float, round_trip_s: float) -> float:
        """Return the minimum election timeout that a server with these delays needs."""
        needed_s = _FSYNCS_PER_TIMEOUT * fsync_s + _ROUND_TRIPS_PER_TIMEOUT * round_trip_s
        settings = self._settings
        measured_s = min(needed_s, settings.election_limit_s)
        return max(settings.election_min_s, settings.election_floor_s, measured_s)
