"""The resources that a worker may use, by its number of slots, and the watch on its memory.

A worker with one slot may use what one busy tenant needs. Each further slot adds less than that,
because few tenants are busy at once.
"""

import gc
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import FunctionType, ModuleType
from typing import NamedTuple

# Each wireguard-go and each dnsmasq has one instance, with one or two watches.
INOTIFY_INSTANCES_PER_USER = 8
INOTIFY_WATCHES_PER_USER = 32
NEARLY_FULL = 0.9  # of the memory limit
LARGE_TENANT_BYTES = 16 << 20  # The restart of a smaller tenant would free too little.
MAX_MEASURED_OBJECTS = 500_000  # of one tenant; the measurement itself needs memory for each
_UNIT_PREFIX = "wgmap-tenants-worker@"


class _Limit(NamedTuple):
    first_slot: int
    each_further_slot: int
    unit: str = ""


_LIMITS = {
    "MemoryMax": _Limit(576, 64, "M"),
    "CPUQuota": _Limit(150, 10, "%"),
    "TasksMax": _Limit(544, 96),
    "LimitNOFILE": _Limit(4096, 1024),
    "LogRateLimitBurst": _Limit(400, 200),
}


def unit_settings(slots: int) -> dict[str, str]:
    """Return the limits of a worker's unit, by the names of systemd's settings."""
    return {
        name: f"{limit.first_slot + limit.each_further_slot * (slots - 1)}{limit.unit}"
        for name, limit in _LIMITS.items()
    }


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


def measure(roots: Iterable[object], border: object) -> int:
    """Return roughly the bytes of the objects that some roots keep alive, but not via ``border``.

    The kernel cannot tell which thread holds a process's memory, and a count of known tables would
    miss the one that a bug lets grow. Classes and modules are shared, and left out.
    """
    seen = {id(border)}
    pending = list(roots)
    total = 0
    while pending and len(seen) < MAX_MEASURED_OBJECTS:
        item = pending.pop()
        if id(item) in seen or isinstance(item, type | ModuleType):
            continue
        seen.add(id(item))
        total += sys.getsizeof(item)
        if isinstance(item, FunctionType):
            pending += item.__closure__ or ()
        else:
            pending += gc.get_referents(item)
    return total


def _read(descriptor: int) -> str:
    return os.pread(descriptor, 1 << 16, 0).decode().strip()
