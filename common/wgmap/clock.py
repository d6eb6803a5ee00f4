"""The clocks of all wgmap programs.

Decision logic never reads a clock: its runner passes it the result of ``now``. That is
CLOCK_BOOTTIME, so that leases and timers also expire while a machine is suspended.
"""

import time


def now() -> float:
    """Return the seconds since boot, including suspension. All processes of a host agree on it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def wall_time() -> float:
    """Return the seconds since 1970. This clock can jump, so it is not for timers."""
    return time.clock_gettime(time.CLOCK_REALTIME)
