"""Which cluster a server belongs to, known before its log is applied: servers of two never mix.

A server that was lost and comes back after its cluster was restored elsewhere has the names, keys
and addresses of a server, an old log and perhaps the higher term. The id of its cluster, which it
keeps next to its log, is what shuts it out (``raft.log.RaftLog``: the hello).
"""

from pathlib import Path

from wgmap.daemon.log import Log
from wgmap_cluster import state_dir
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Cluster
from wgmap_cluster.stream.watch import follow

FILE = "cluster_id"
LENGTH = 16
_LOG = Log("replica.identity")


class ClusterIdentity:
    """The id from the state, and until that is there the one of before; b"" on a new server."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        """``run`` follows the machine. Raises LogError where the file cannot be read."""
        self._machine, self._path = machine, directory / FILE
        self._known = b""
        try:
            self._known = bytes.fromhex(self._path.read_text("ascii"))
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            raise LogError(f"{self._path}: {error}") from error
        if len(self._known) != LENGTH:
            raise LogError(f"{self._path}: not the id of a cluster")

    def __call__(self) -> bytes:
        """Return the id, 16 bytes, or b"" before this server belongs to any cluster."""
        return self._machine.state.cluster.id or self._known

    async def run(self) -> None:
        """Keep the file up to date until cancelled: what the log says is always right."""
        async for _ in follow(self._machine, Cluster):
            if (present := self()) == self._known:
                continue
            if self._known:
                former = self._known.hex()
                _LOG.warning("cluster ID changed", was=former, now=present.hex())
            self._known = present
            state_dir.write(self._path, present.hex() + "\n")
