"""Graceful shutdown: the first SIGTERM or SIGINT stops a daemon, and later ones are ignored."""

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@contextmanager
def on_shutdown_signal(stop: Callable[[], object]) -> Iterator[None]:
    """Call ``stop`` on the first SIGTERM or SIGINT.

    Use it around the last thing that a program does: later signals, also after this block, are
    ignored until the process exits. A daemon often gets two, one from the user and one from its
    supervisor. The second would interrupt the cleanup or, while the event loop is closing, be
    written to a wakeup pipe that no longer exists.
    """
    loop = asyncio.get_running_loop()

    def on_first_signal() -> None:
        _ignore_signals(loop)
        stop()

    for number in SHUTDOWN_SIGNALS:
        loop.add_signal_handler(number, on_first_signal)
    try:
        yield
    finally:
        _ignore_signals(loop)


def _ignore_signals(loop: asyncio.AbstractEventLoop) -> None:
    """Remove the event loop's handlers, without a moment in which the signals would kill us.

    An empty handler is installed instead of SIG_IGN, which child processes would inherit.
    """
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)
    try:
        for number in SHUTDOWN_SIGNALS:
            loop.remove_signal_handler(number)
            signal.signal(number, lambda *_: None)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
