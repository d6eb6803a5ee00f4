"""Memory exhaustion: a process is moved to a full cgroup, and the kernel reclaims or kills."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from random import Random

from wgmap_chaos.faults import victims
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import removal, topology
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import until

ROOT = Path("/sys/fs/cgroup/memory")  # cgroup v1
NO_LIMIT = "-1"
LIMIT_BYTES = 1 << 17  # for new memory; existing memory stays charged to the old cgroup
ROLES = ("replica", "responder", "admin")


class Group:
    """A memory cgroup for one process."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def fill(self, pid: int) -> None:
        """Create the cgroup with a tiny limit and move a process into it; raises LabError."""
        try:
            self._path.mkdir()
            self._write("memory.limit_in_bytes", str(LIMIT_BYTES))
            self._write("cgroup.procs", str(pid))
        except OSError as error:
            raise LabError(f"{self._path}: {error}") from error

    def refused(self) -> int:
        """Return how often the cgroup's memory limit was hit; raises OSError."""
        return int(self._read("memory.failcnt"))

    async def end(self) -> None:
        """Lift the limit, move the process back, and remove the cgroup; raises LabError."""
        with suppress(FileNotFoundError):
            self._write("memory.limit_in_bytes", NO_LIMIT)
            for pid in self._read("cgroup.procs").split():
                with suppress(ProcessLookupError):
                    (self._path.parent / "cgroup.procs").write_text(pid)
            await until(self._try_remove, f"{self._path} ends")

    async def _try_remove(self) -> bool:
        with suppress(OSError):  # busy until a killed process has fully exited
            self._path.rmdir()
        return not self._path.exists()

    def _read(self, name: str) -> str:
        return (self._path / name).read_text().strip()

    def _write(self, name: str, text: str) -> None:
        (self._path / name).write_text(text)


@asynccontextmanager
async def runs_out(lab: Lab, name: str, process: str) -> AsyncIterator[Effect]:
    """Deny one process of a server further memory; the kernel may kill it."""
    pid = lab.role_pid(name, process)
    assert pid is not None, f"{process} runs"
    group = Group(ROOT / f"wgmap-{topology.lab_id(lab.directory)}-{lab.unique_name()}")

    async def has_hit_limit() -> bool:
        await asyncio.gather(*(lab.get(name, "/v1/peers") for _ in range(4)))  # makes it allocate
        return group.refused() > 0

    try:
        group.fill(pid)
        await until(has_hit_limit, f"{name}: the {process} gets no more memory")
        yield Effect((name,), (process,), down=(name,))
    finally:
        await group.end()
        if not removal.alive(pid):
            await lab.wait_for_restart(name, process, pid)


def _starve_any_process(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    name = rng.choice(lab.server_names)
    return runs_out(lab, name, victims.process(lab, rng, name, rng.choice(ROLES)))


def missing() -> str:
    """Name the kernel feature that this machine lacks, or return an empty string."""
    return "" if (ROOT / "memory.limit_in_bytes").exists() else f"cgroup v1's memory at {ROOT}"


KINDS = (FaultType("memory runs out", "servers", _starve_any_process, servers=1, missing=missing),)
