"""Provoke stalls, as a busy machine has them: one process after another stands still for a moment.

With ``WGMAP_STALLS=SEED``, ``running_lab`` does this to the daemons of every patient lab.
"""

import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random

from wgmap_chaos.faults import processes

MAX_STALL_S = 1.0  # The pause between two stalls has the same limit.
# A test holds this while it pauses a process itself, or the end of a stall would resume that.
TURN = threading.RLock()


@contextmanager
def stalling(victims: Callable[[], Sequence[int]], seed: int) -> Iterator[None]:
    """Stop a random one of ``victims()`` for up to MAX_STALL_S, again and again in the block."""
    rng = Random(seed)
    is_over = threading.Event()

    def stall_repeatedly() -> None:
        while not is_over.wait(rng.uniform(0, MAX_STALL_S)):
            with TURN:
                candidates = victims()
                chosen = rng.sample(candidates, min(1, len(candidates)))
                processes.send(chosen, signal.SIGSTOP)
                is_over.wait(rng.uniform(0, MAX_STALL_S))
                processes.send(chosen, signal.SIGCONT)

    with ThreadPoolExecutor() as pool:
        stalls = pool.submit(stall_repeatedly)
        try:
            yield
        finally:
            is_over.set()
        stalls.result()
