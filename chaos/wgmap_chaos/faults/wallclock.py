"""An adjustable wall clock for each host of a lab.

Namespaces have no wall clock of their own, so the daemons preload a small library that adds an
offset from a file (``wallclock.c``). libfaketime breaks sleeping when a clock goes back.
WireGuard's processes are unaffected, because Go calls the kernel directly.
"""

import struct
from collections.abc import Callable, Mapping
from pathlib import Path

from wgmap_chaos.lab import shell
from wgmap_chaos.lab.topology import Host, Paths, Topology

_SOURCE = Path(__file__).with_suffix(".c")
_SHIFT = struct.Struct("=q")  # ns


class WallClock:
    """The offset file of one host."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def make(self) -> None:
        """Create the file with offset 0; raises OSError."""
        self.path.write_bytes(_SHIFT.pack(0))

    def jump(self, seconds: float) -> None:
        """Set the offset from the real time; raises OSError."""
        with self.path.open("r+b") as file:
            file.write(_SHIFT.pack(int(seconds * 1e9)))


def of(paths: Paths, name: str) -> WallClock:
    """Return the adjustable wall clock of a lab host."""
    return WallClock(paths.directory / "config" / f"{name}.clock")


def build(directory: Path) -> Path:
    """Compile the preload library that shifts the wall clock; raises LabError."""
    library = directory / "wallclock.so"
    options = ["-O2", "-Wall", "-Werror", "-shared", "-fPIC"]
    shell.run(["gcc", *options, "-o", str(library), str(_SOURCE), "-ldl"])
    return library


def environments(library: Path) -> Callable[[Topology, Host], Mapping[str, str]]:
    """Return the environment variables that give each host its own clock; for ``commands.up``."""

    def environment(topology: Topology, host: Host) -> Mapping[str, str]:
        clock = of(topology.paths, host.name)
        clock.make()
        return {"LD_PRELOAD": str(library), "WGMAP_WALL_CLOCK": str(clock.path)}

    return environment
