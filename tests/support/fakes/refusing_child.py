"""A child process that reports readiness, and then exits with a configuration error."""

import sys
import time

from wgmap.errors import ExitCode
from wgmap_cluster.runtime import watchdog


def main() -> None:
    watchdog.notify(watchdog.READY)
    time.sleep(0.2)  # The supervisor must read the message before the exit.
    sys.exit(ExitCode.USAGE)
