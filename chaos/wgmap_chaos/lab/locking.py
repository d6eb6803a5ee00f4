"""A lock that serializes the commands on one lab."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from wgmap_chaos.lab.waiting import Deadline

WAIT_S = 120.0


@contextmanager
def locked(directory: Path) -> Iterator[int]:
    """Hold the lock of the lab in an existing directory, and yield its descriptor.

    The directory itself is locked, so there is no lock file to leave behind or to delete by
    mistake. The kernel releases the lock when its holder dies. Child processes inherit it only if
    the descriptor is passed to them. Raises LabError after WAIT_S.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        Deadline(WAIT_S).wait(
            lambda: _try_lock(descriptor),
            lambda: f"the end of another command on the lab in {directory}",
        )
        yield descriptor
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
