"""Inject stalls as on a busy machine: one process after another is paused for a moment.

With ``WGMAP_STALLS=SEED``, this happens to the daemons of patient labs, shared labs and fleets.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from random import Random

from wgmap_chaos.faults import processes

SEED = os.environ.get("WGMAP_STALLS")
MAX_STALL_S = 1.0  # The pause between two stalls has the same limit.
# A test holds this while it pauses a process itself, or the end of a stall would resume that.
TURN = threading.RLock()


def on_request(victims: Callable[[], Sequence[int]]) -> AbstractContextManager[None]:
    """Return ``stalling`` if WGMAP_STALLS has a seed, and otherwise a block without stalls."""
    return stalling(victims, int(SEED)) if SEED else nullcontext()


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
