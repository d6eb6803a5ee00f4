"""A limit on the CPU time of one process ("CFS Bandwidth Control" in the kernel's docs)."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from wgmap_chaos.lab.errors import LabError

V1_ROOT = Path("/sys/fs/cgroup/cpu")
V2_ROOT = Path("/sys/fs/cgroup")
QUOTA_US = 4000  # With the least, 1000, the process would run with cold caches most of the time.
# The highest weights. Other work on the machine must not keep the process from using its quota.
V1_SHARES = 262_144
V2_WEIGHT = 10_000


@contextmanager
def cpu_quota(pid: int, share: float) -> Iterator[None]:
    """Give a process this share of a core, in a cgroup of its own. Raises LabError."""
    period_us = round(QUOTA_US / share)
    settings: dict[str, object]
    if (V1_ROOT / "cpu.cfs_quota_us").exists():
        root = V1_ROOT
        settings = {
            "cpu.cfs_period_us": period_us,
            "cpu.cfs_quota_us": QUOTA_US,
            "cpu.shares": V1_SHARES,
        }
    else:
        root = V2_ROOT
        settings = {"cpu.max": f"{QUOTA_US} {period_us}", "cpu.weight": V2_WEIGHT}
    group = root / f"wgmap-bench-{os.getpid()}"
    with ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(_remove, group)
            for name, value in {**settings, "cgroup.procs": pid}.items():
                (group / name).write_text(str(value))
        except OSError as error:
            raise LabError(f"this case needs the cgroup controller cpu: {error}") from error
        yield


def _remove(group: Path) -> None:
    for pid in (group / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            (group.parent / "cgroup.procs").write_text(pid)
    group.rmdir()
