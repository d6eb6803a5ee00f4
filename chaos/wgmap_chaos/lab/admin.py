"""Run ``wgmap`` as the operator of a lab, who in a signed lab has the signing key."""

from wgmap_chaos.lab import shell
from wgmap_chaos.lab.topology import Topology


def wgmap(topology: Topology, *arguments: str, server: str = "", check: bool = True) -> str:
    """Run ``wgmap`` against a server (default: the first); return its output. Raises LabError."""
    return shell.run(command(topology, *arguments, server=server), check=check)


def command(topology: Topology, *arguments: str, server: str = "") -> list[str]:
    """Return the command line of ``wgmap`` for a server (default: the first)."""
    paths = topology.paths
    socket = paths.socket(server or topology.servers[0].name)
    argv = [shell.program("wgmap"), "--socket", str(socket), *arguments]
    return ["env", f"WGMAP_TRUST={paths.signer}", *argv] if topology.is_signed else argv
