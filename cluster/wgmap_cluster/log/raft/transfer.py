"""Handing leadership over (Raft thesis, 3.10), and asking for it where somebody is cut off.

The leader pauses until another one is up to date.
"""

import logging
from collections.abc import Callable

from wgmap_cluster.log.interface import Proposal, RefusedError
from wgmap_cluster.log.raft.elections import Elections
from wgmap_cluster.log.raft.library import Library, now
from wgmap_cluster.log.raft.membership import HAND_OVER
from wgmap_cluster.log.raft.messages import TimeoutNow
from wgmap_cluster.log.raft.proposals import Proposals

log = logging.getLogger(__name__)

BRIDGE_TIMEOUT_S = 5.0
_MAX_WAIT_S = 300.0
_FORGET_S = 600.0  # without an attempt: the first timeout again
_GAP_S = 1.5  # more than between two pre-votes of an isolated server
_DEADLINE_S = 1.5


class Handover:
    """Who is to lead after this leader, if anybody is."""

    def __init__(
        self, node: Library, proposals: Proposals, connected: Callable[[str], bool]
    ) -> None:
        self._node, self._proposals, self._connected = node, proposals, connected
        self._successor: str | None = None  # waits until it has the whole log

    def begin(self, target: str | None) -> str:
        """As leader, have ``target`` (or the server that has most) take over; return its name.

        This leader appends nothing for an election's time; once the other one has the whole log,
        it is asked to campaign. Raises RefusedError if no suitable server is connected and near
        enough.
        """
        if not self._node.leading:
            msg = f"it does not lead; {self._node.leader or 'nobody'} does"
            raise RefusedError(msg)
        fit = self._fit(target)
        if not fit:
            fault = "is not connected or lags far behind"
            msg = f"{target} {fault}" if target else f"every other server {fault}, or there is none"
            raise RefusedError(msg)
        self._successor = chosen = max(sorted(fit), key=lambda name: fit[name])
        self._pause()
        self.tick()
        return chosen

    def _fit(self, target: str | None) -> dict[str, int]:
        """Return who could take over, with what it has."""
        node = self._node
        least = max(1, node.wal.last - node.settings.retain_entries)
        return {
            name: match
            for name, match in node.matches().items()
            if match >= least
            and self._connected(name)
            and name in node.voters()
            and target in (None, name)
        }

    def _pause(self) -> None:
        self._proposals.hold_until = now() + self._node.settings.election_min_s

    def tick(self) -> None:
        """Ask the target to campaign once it has the whole log, or give up after a while."""
        if self._successor is None:
            return
        if not self._node.leading or now() >= self._proposals.hold_until:
            self._successor = None
        elif self._node.matches().get(self._successor) == self._node.wal.last:
            self._pause()
            self._node.send(self._successor, TimeoutNow(self._node.term))
            self._successor = None


class Bridging:
    """What a follower does about a server that does not hear the leader.

    A leader needs a quorum only, so it may lead for ever although another server never hears it:
    the path between just these two is broken, or that server was away while the leader was added,
    and does not know it. It then asks for votes, in vain, whoever it reaches, for those hear the
    leader. One of them asks the leader to hand over to itself. Where that helps nobody (everybody
    hears only some), the timeout doubles each time.
    """

    def __init__(self, node: Library, elections: Elections, proposals: Proposals) -> None:
        self._node, self._elections, self._proposals = node, elections, proposals
        self._asking: dict[str, tuple[float, float]] = {}  # per server: since when, and last
        self._timeout = BRIDGE_TIMEOUT_S
        self._tried = float("-inf")

    def asked(self, name: str) -> None:
        """Take note that ``name`` asked for a vote, because it hears no leader."""
        node, time = self._node, now()
        if node.leading or name not in node.voters() or not self._elections.leader_alive():
            self._asking.pop(name, None)
            return
        first, last = self._asking.get(name, (time, time))
        first = first if time - last <= _GAP_S else time
        self._asking[name] = (first, time)
        if time - self._tried > _FORGET_S:
            self._timeout = BRIDGE_TIMEOUT_S
        if time - max(first, self._tried) >= self._timeout:
            self._offer(name)

    def _offer(self, name: str) -> None:
        node = self._node
        log.warning("requesting leadership: %s cannot reach leader %s", name, node.leader)
        self._asking.clear()
        self._tried, self._timeout = now(), min(2 * self._timeout, _MAX_WAIT_S)
        node.counters["bridge_elections"] += 1
        self._proposals.add(HAND_OVER + node.name.encode(), now() + _DEADLINE_S, _log_outcome)


def _log_outcome(proposal: Proposal) -> None:
    log.info("asked to lead: %s", proposal.reason)
