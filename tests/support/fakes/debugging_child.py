"""A child process that logs one debug message and one ordinary one, and then waits."""

import signal

from wgmap.daemon import log
from wgmap_cluster.runtime import watchdog


def main() -> None:
    log.setup("child")
    log.Logger("child").debug("a detail")
    log.Logger("child").info("an event")
    watchdog.notify(watchdog.READY)
    signal.pause()
