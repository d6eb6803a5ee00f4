"""The cluster ID, kept in a file so that a server knows it before its log is applied.

A lost server may return after its cluster was restored from a backup. It has a valid name, keys and
addresses, but an old log and perhaps a higher term. A restored cluster has a new ID, so the check
of the Raft hello (``RaftLog.admit``) shuts that server out.
"""

from pathlib import Path

from wgmap.daemon.log import Log
from wgmap_cluster import state_dir
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Cluster
from wgmap_cluster.stream.watch import follow

FILE = "cluster_id"
ID_BYTES = 16
_LOG = Log("replica.identity")


class ClusterIdentity:
    """A callable that returns the cluster ID from the state, or else from the file."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        """Read the file in ``directory``, if it exists. Raises LogError if it is unusable."""
        self._machine = machine
        self._path = directory / FILE
        self._saved = b""
        try:
            self._saved = bytes.fromhex(self._path.read_text("ascii"))
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:
            raise LogError(f"{self._path}: {error}") from error
        if len(self._saved) != ID_BYTES:
            raise LogError(f"{self._path}: not a cluster ID")

    def __call__(self) -> bytes:
        """Return the ID (16 bytes), or b"" if this server belongs to no cluster yet."""
        return self._machine.state.cluster.id or self._saved

    async def run(self) -> None:
        """Keep the file equal to the ID in the state, which takes precedence, until cancelled."""
        async for _ in follow(self._machine, Cluster):
            if (current := self()) == self._saved:
                continue
            if self._saved:
                former = self._saved.hex()
                _LOG.warning("cluster ID changed", was=former, now=current.hex())
            self._saved = current
            state_dir.write(self._path, current.hex() + "\n")
