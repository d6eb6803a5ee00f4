"""CPU time and memory of the processes that a benchmark watches."""

import time
from collections.abc import Iterable, Mapping
from pathlib import Path

import psutil

from wgmap.clock import now


class Meter:
    """Measures groups of processes, such as all replicas, from the moment of its creation.

    The kernel counts CPU time in steps of 10 ms, so measure for a second or longer. All
    methods raise psutil.NoSuchProcess if a process has ended.
    """

    def __init__(self, groups: Mapping[str, Iterable[int | None]]) -> None:
        """Start measuring. ``groups`` maps a name to process IDs; None is skipped."""
        self.groups = {
            name: [psutil.Process(pid) for pid in pids if pid is not None]
            for name, pids in groups.items()
        }
        self._started_at = now()
        self._cpu_at_start = {name: self._total_cpu_s(name) for name in groups}

    def cpu_s(self, name: str) -> float:
        """Return the CPU time of a group since the start, in seconds."""
        return self._total_cpu_s(name) - self._cpu_at_start[name]

    def cpu_percent(self, name: str) -> float:
        """Return the mean load of a group since the start; 100 is one core."""
        return 100 * self.cpu_s(name) / (now() - self._started_at)

    def memory_mb(self, name: str) -> float:
        """Return the current resident memory of a group."""
        return sum(process.memory_info().rss for process in self.groups[name]) / 1e6

    def peak_memory_mb(self, name: str) -> float:
        """Return the sum of the largest resident memory that each process has ever had."""
        return sum(map(_peak_bytes, self.groups[name])) / 1e6

    def _total_cpu_s(self, name: str) -> float:
        times = (process.cpu_times() for process in self.groups[name])
        return sum(each.user + each.system for each in times)


class Stopwatch:
    """Measures the CPU time of one process exactly, from the moment of its creation."""

    def __init__(self, pid: int) -> None:
        self._process = psutil.Process(pid)
        self._at_start_s = cpu_s(self._process)

    def cpu_us(self) -> float:
        """Return the CPU time since the start, in microseconds."""
        return 1e6 * (cpu_s(self._process) - self._at_start_s)


def cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of a process and its ended children."""
    times = process.cpu_times()
    clock = ~process.pid << 3 | 2  # as from clock_getcpuclockid(3); /proc counts in steps of 10 ms
    return time.clock_gettime(clock) + times.children_user + times.children_system


def _peak_bytes(process: psutil.Process) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    kibibytes = status.partition("VmHWM:")[2].split()[0]  # proc_pid_status(5)
    return 1024 * int(kibibytes)
