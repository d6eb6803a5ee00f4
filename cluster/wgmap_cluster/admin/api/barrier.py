"""The read barrier before a request's handler, which gives read-your-writes on every server.

Without a quorum, a request that only reads goes on with a state that may be stale. Such a request
does not even wait if a barrier has failed since the lease was last renewed: the replica keeps
trying anyway.

A barrier writes nothing to the log, and concurrent ones share a round of heartbeats, in etcd as in
``log.raft.reads``. The rate limits on a caller's requests (``http.auth``) also limit its barriers.
"""

from collections.abc import Callable
from contextlib import suppress

from wgmap.errors import UnavailableError
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.executor import BARRIER_TIMEOUT_S, NO_QUORUM, require_complete
from wgmap_cluster.log.interface import LogError, LogReader
from wgmap_cluster.state.machine import Machine

_ADVICE = "see wgmap status, or if a majority is lost for good, docs/operate/recovery.md"


class ReadBarrier:
    """Brings this process's copy of the state up to date."""

    def __init__(self, machine: Machine, log: LogReader, lease_until: Callable[[], float]) -> None:
        """Create the read barrier for this process's copy of the state.

        ``lease_until`` returns the end of the server's lease, which each renewal moves.
        """
        self._machine = machine
        self._log = log
        self._lease_until = lease_until
        self._failed_lease: float | None = None  # the lease's end, if the last barrier has failed

    async def wait(self) -> bool:
        """Wait for every change that any server has acknowledged; return False without a quorum.

        Raises UnavailableError if the replica does not answer, and LogError if its log has failed.
        """
        try:
            index = await self._log.read_barrier(BARRIER_TIMEOUT_S)
        except (UnavailableError, LogError):
            self._failed_lease = self._lease_until()
            raise
        self._failed_lease = self._lease_until() if index is None else None
        return index is not None

    async def attempt(self) -> bool:
        """Try to bring the local state up to date, and return whether a quorum confirmed it.

        Raises no error. Returns False at once if a try has failed since the lease's last renewal.
        """
        with suppress(UnavailableError, LogError):
            return self._failed_lease != self._lease_until() and await self.wait()
        return False

    async def require(self, caller: Caller, *, during_restore: bool = False) -> None:
        """Bring the local state up to date with all acknowledged changes (a read barrier).

        Raises UnavailableError without a quorum or a complete state.
        """
        if await self.wait():
            if not during_restore:
                require_complete(self._machine.state)
        elif caller == ROOT:  # Others may not see the servers' problems, or cannot act on them.
            causes = (f"not done: {what}; {fix}" for what, fix in self._log.status().problems)
            raise UnavailableError(next(causes, f"{NO_QUORUM}, {_ADVICE}"))
        else:
            raise UnavailableError(NO_QUORUM)
