"""The resources that a worker may use, by its number of slots, and the watch on its memory.

The limits hold all its tenants while they are idle, and one of them at its worst. Tasks,
descriptors and log lines cost nothing while unused, so there every tenant gets its worst case.
But no worker gets more than half of the machine's memory or tasks, which a hostile one would take.
"""

import os
from contextlib import suppress
from pathlib import Path

from wgmap.daemon.log import SOURCE_RATE
from wgmap_agent.shared_gateway import tenant_bounds

_MB = 1 << 20
_PROCESS_BYTES = 96 * _MB  # Python and the modules
_PROCESS_TASKS = 16
_PROCESS_DESCRIPTORS = 4096  # Each dnsmasq inherits the limit, and has a socket for each query.
# What a tenant's dnsmasq and, if the kernel has no WireGuard, its three wireguard-go add:
_PROGRAM_BYTES = 32 * _MB
_PROGRAM_TASKS = 512  # dnsmasq forks for TCP, and Go starts threads by the number of cores.
_PROGRAM_LOG_LINES = 100  # a minute
# Python uses one core at most. The rest is for the kernel's and the programs' work.
_CPU_PERCENT = 140
_CPU_PERCENT_PER_SLOT = 10
# Each wireguard-go and each dnsmasq has one instance, with one or two watches.
INOTIFY_INSTANCES_PER_USER = 8
INOTIFY_WATCHES_PER_USER = 32
NEARLY_FULL = 0.9  # of the memory limit
LARGE_TENANT_BYTES = 16 * _MB  # The restart of a smaller tenant would free too little.
_MAX_MACHINE_SHARE = 0.5  # The sizing asks for twice the memory that is in use.
_THREADS_MAX = Path("/proc/sys/kernel/threads-max")
_UNIT_PREFIX = "wgmap-tenants-worker@"


def unit_settings(slots: int) -> dict[str, str]:
    """Return the limits of a worker's unit, by the names of systemd's settings. Raises OSError."""
    idle = _PROCESS_BYTES + slots * (tenant_bounds.IDLE_BYTES + _PROGRAM_BYTES)
    worst = idle + tenant_bounds.SHARED_CACHE_BYTES + tenant_bounds.MAX_BYTES
    lines = SOURCE_RATE.burst + 60 * SOURCE_RATE.per_s + _PROGRAM_LOG_LINES
    tasks = _PROCESS_TASKS + slots * (tenant_bounds.MAX_TASKS + _PROGRAM_TASKS)
    machine_bytes, machine_tasks = _read_machine_size()
    memory = min(worst / NEARLY_FULL, _MAX_MACHINE_SHARE * machine_bytes)
    return {
        "MemoryMax": f"{memory / _MB:.0f}M",
        "CPUQuota": f"{_CPU_PERCENT + slots * _CPU_PERCENT_PER_SLOT}%",
        "TasksMax": str(min(tasks, int(_MAX_MACHINE_SHARE * machine_tasks))),
        "LimitNOFILE": str(_PROCESS_DESCRIPTORS + slots * tenant_bounds.MAX_DESCRIPTORS),
        "LogRateLimitIntervalSec": "60",
        "LogRateLimitBurst": f"{slots * lines:.0f}",
    }


def _read_machine_size() -> tuple[int, int]:
    """Return the machine's memory in bytes, and the number of tasks that its kernel allows."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), int(_THREADS_MAX.read_text())


class MemoryGauge:
    """Reads the memory use and limit of a control group, also after the sandbox has hidden /sys."""

    def __init__(self, group: Path) -> None:
        """Open the files in a control group's directory. Raises OSError."""
        self._limit = os.open(group / "memory.max", os.O_RDONLY)
        self._current = os.open(group / "memory.current", os.O_RDONLY)
        self._statistics = os.open(group / "memory.stat", os.O_RDONLY)

    @classmethod
    def of_unit(cls) -> "MemoryGauge | None":
        """Return the gauge of this process's unit; None outside a worker's unit or cgroup v2."""
        with suppress(OSError):
            group = Path("/proc/self/cgroup").read_text().strip().rpartition("0::/")[2]
            if Path(group).name.startswith(_UNIT_PREFIX):
                return cls(Path("/sys/fs/cgroup", group))
        return None

    def is_nearly_full(self) -> bool:
        """Return whether the memory that the kernel cannot reclaim is near the limit."""
        limit = _read(self._limit)
        if limit == "max":
            return False
        statistics = dict(line.split() for line in _read(self._statistics).splitlines())
        cache = int(statistics["active_file"]) + int(statistics["inactive_file"])
        return int(_read(self._current)) - cache > NEARLY_FULL * int(limit)


def _read(descriptor: int) -> str:
    return os.pread(descriptor, 1 << 16, 0).decode().strip()
