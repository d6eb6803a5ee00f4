"""Leadership transfer (Raft thesis, 3.10), also against a slow disk or a partial partition."""

from collections.abc import Callable

from wgmap.daemon.log import Logger
from wgmap_cluster.log.interface import Proposal
from wgmap_cluster.log.raft.elections import Elections
from wgmap_cluster.log.raft.library import RaftCore, now
from wgmap_cluster.log.raft.membership import TRANSFER_REQUEST
from wgmap_cluster.log.raft.messages import TimeoutNow
from wgmap_cluster.log.raft.proposals import Proposals
from wgmap_cluster.log.voters import VoterChangeError

_LOG = Logger("raft")

BRIDGE_TIMEOUT_S = 5.0  # A follower requests leadership after this long of futile pre-votes.
_MAX_BRIDGE_TIMEOUT_S = 300.0
_BACKOFF_RESET_S = 600.0  # After this long without a request, the timeout starts over.
_MAX_PRE_VOTE_GAP_S = 1.5  # An isolated server sends pre-votes more often than this.
_REQUEST_TIMEOUT_S = 1.5


class LeadershipTransfer:
    """On the leader: pauses proposals, lets the target catch up, and sends it TimeoutNow."""

    def __init__(
        self, core: RaftCore, proposals: Proposals, connected: Callable[[str], bool]
    ) -> None:
        self._core = core
        self._proposals = proposals
        self._connected = connected
        self._target: str | None = None  # set while the target is catching up

    def begin(self, target: str | None) -> str:
        """Start a transfer to ``target``, or to the most up-to-date follower; return its name.

        The transfer is aborted if the target does not catch up within an election timeout. Raises
        VoterChangeError if this server is not the leader, or no follower is eligible.
        """
        if not self._core.is_leader:
            msg = f"this server is not the leader; the leader is {self._core.leader or 'unknown'}"
            raise VoterChangeError(msg)
        eligible = self._eligible(target)
        if not eligible:
            fault = "is not connected or lags far behind"
            msg = f"{target} {fault}" if target else f"every other server {fault}, or there is none"
            raise VoterChangeError(msg)
        chosen = max(sorted(eligible), key=lambda name: eligible[name])
        self._target = chosen
        self._pause_proposals()
        self.tick()
        return chosen

    def resign_if_slow(self) -> None:
        """Transfer leadership if this server's disk is far slower than a quorum of the others.

        Such a leader is never silent for long enough to be deposed. But each read waits for several
        of its fsyncs, so no server could renew its lease.
        """
        if not self._core.is_leader or self._target is not None:
            return
        if successors := list(filter(self._core.timeouts.should_lead, self._eligible(None))):
            _LOG.warning("the disk is too slow for a leader", server=successors[0])
            self.begin(successors[0])

    def _eligible(self, target: str | None) -> dict[str, int]:
        """Return the ``match_index`` of each voter that is connected and not far behind."""
        core = self._core
        min_index = max(1, core.wal.last - core.settings.retain_entries)
        return {
            name: match_index
            for name, match_index in core.match_indexes().items()
            if match_index >= min_index
            and self._connected(name)
            and name in core.voters()
            and target in (None, name)
        }

    def _pause_proposals(self) -> None:
        self._proposals.paused_until = now() + self._core.timeouts.election_min_s

    def tick(self) -> None:
        """Send TimeoutNow once the target has the whole log, or abort after the timeout."""
        if self._target is None:
            return
        if not self._core.is_leader or now() >= self._proposals.paused_until:
            self._target = None
        elif self._core.match_indexes().get(self._target) == self._core.wal.last:
            self._pause_proposals()  # A new entry would make the target lose its election.
            self._core.send(self._target, TimeoutNow(self._core.term))
            self._target = None


class Bridge:
    """Moves leadership to a follower that reaches both the leader and an isolated server.

    A leader needs only a quorum, so it can stay in office although one server cannot reach it. The
    path between these two may be broken, or that server was down when the leader was added and does
    not know it. The isolated server keeps sending pre-votes, which fail because the others reach
    the leader. A follower that keeps receiving them asks the leader to transfer leadership to
    itself.

    If no server reaches all others, transfers cannot help, so the timeout doubles each time.
    """

    def __init__(self, core: RaftCore, elections: Elections, proposals: Proposals) -> None:
        self._core = core
        self._elections = elections
        self._proposals = proposals
        # server -> times of the first and last pre-vote in its current series
        self._pre_votes: dict[str, tuple[float, float]] = {}
        self._timeout_s = BRIDGE_TIMEOUT_S
        self._last_request = float("-inf")

    def on_pre_vote(self, name: str) -> None:
        """Record a pre-vote from the server ``name``, which cannot reach the leader.

        If these keep coming while this follower does reach the leader, ask to become the leader.
        """
        core = self._core
        time = now()
        if core.is_leader or name not in core.voters() or not self._elections.is_leader_alive():
            self._pre_votes.pop(name, None)
            return
        first, last = self._pre_votes.get(name, (time, time))
        if time - last > _MAX_PRE_VOTE_GAP_S + core.timeouts.extension_s:
            first = time
        self._pre_votes[name] = (first, time)
        if time - self._last_request > _BACKOFF_RESET_S:
            self._timeout_s = BRIDGE_TIMEOUT_S
        if time - max(first, self._last_request) >= self._timeout_s:
            self._request_leadership(name)

    def _request_leadership(self, isolated: str) -> None:
        core = self._core
        _LOG.warning(f"requesting leadership: {isolated} cannot reach leader {core.leader}")
        self._pre_votes.clear()
        self._last_request = now()
        self._timeout_s = min(2 * self._timeout_s, _MAX_BRIDGE_TIMEOUT_S)
        core.counters["bridge_elections"] += 1
        request = TRANSFER_REQUEST + core.name.encode()
        self._proposals.add(request, now() + _REQUEST_TIMEOUT_S, _log_outcome)


def _log_outcome(proposal: Proposal) -> None:
    _LOG.debug("leadership requested", detail=proposal.reason)
