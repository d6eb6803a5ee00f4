"""A child process that reports progress in loading its state, and never gets ready."""

import signal

from wgmap_cluster.runtime import watchdog


def main() -> None:
    watchdog.notify(watchdog.LOADING)
    signal.pause()
