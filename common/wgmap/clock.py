"""The monotonic clock of all wgmap programs.

Decision logic never reads a clock: its runner reads this one and passes ``now``. It is
CLOCK_BOOTTIME, so that leases and timers also expire while a machine is suspended.
"""

import time


def now() -> float:
    """Return the seconds since boot, including suspension. All processes of a host agree on it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
