"""A child that is ready for a moment, and ends as one that refuses its configuration."""

import sys
import time

from wgmap.errors import ExitCode
from wgmap_cluster import watchdog

if __name__ == "__main__":
    watchdog.notify(watchdog.READY)
    time.sleep(0.2)  # the supervisor reads that first
    sys.exit(ExitCode.USAGE)
