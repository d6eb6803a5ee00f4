"""The CPU time and memory of a process, from proc_pid_stat(5).

This module does not import prometheus_client: only the process that serves metrics needs it.
"""

import os
from pathlib import Path
from typing import Literal, NamedTuple

# Positions in /proc/PID/stat, counted from the field after the program's name.
_USER_TICKS = 11
_SYSTEM_TICKS = 12
_RESIDENT_PAGES = 21


class Resources(NamedTuple):
    """The CPU time and memory of one process, with its threads and without its children."""

    cpu_s: float  # in user and system mode, since the process started
    resident_bytes: int


def measure(pid: int | Literal["self"]) -> Resources | None:
    """Return the CPU time and memory of a process, or None if it has ended or /proc hides it."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    ticks = int(fields[_USER_TICKS]) + int(fields[_SYSTEM_TICKS])
    pages = int(fields[_RESIDENT_PAGES])
    return Resources(ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE"))
