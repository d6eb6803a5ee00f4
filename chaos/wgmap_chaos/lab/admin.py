"""Run ``wgmap`` as the operator of a lab, who in a signed lab has the signing key."""

from wgmap_chaos.lab import shell
from wgmap_chaos.lab.topology import Topology

TIMEOUT_S = 120.0


def wgmap(topology: Topology, *arguments: str, server: str = "", check: bool = True) -> str:
    """Run ``wgmap`` against a server (default: the first); return its output. Raises LabError."""
    paths = topology.paths
    socket = paths.socket(server or topology.servers[0].name)
    argv = [shell.program("wgmap"), "--socket", str(socket), *arguments]
    if topology.is_signed:
        argv = ["env", f"WGMAP_TRUST={paths.signer}", *argv]
    return shell.run(argv, timeout_s=TIMEOUT_S, check=check)
