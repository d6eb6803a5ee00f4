"""Drops the capabilities that a process has inherited from the supervisor: capabilities(7).

The processes that unauthenticated clients can reach call ``drop`` before they serve any.
"""

import ctypes
import os
import struct
import threading
from collections.abc import Mapping
from pathlib import Path

from wgmap.daemon.log import Logger
from wgmap.errors import ConfigError

_PR_SET_NO_NEW_PRIVS = 38  # prctl(2)
_HEADER = struct.pack("Ii", 0x20080522, 0)  # capset(2): version 3, this thread
_SETS = struct.Struct("3I12x")  # effective, permitted, inheritable; then their upper halves
_DAC_OVERRIDE = 1 << 1
_LIBC = ctypes.CDLL(None, use_errno=True)
_LOG = Logger("capabilities")


def drop(needed: Mapping[Path, int] | None = None) -> None:
    """Drop all capabilities for good, also for programs that start later. Raises ConfigError.

    ``needed`` has the directories that the process goes on using, with modes of ``os.access``.
    Root keeps CAP_DAC_OVERRIDE if one of them is private to another user, as a checkout in a home
    directory is. The systemd unit never has that capability.
    """
    assert threading.active_count() == 1, "each thread has capabilities of its own"
    # Without this flag, root would get everything back with the next program that it runs.
    _check(_LIBC.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))))
    override = _permitted() & _DAC_OVERRIDE
    _set(effective=0, permitted=override)
    closed = [path for path, mode in (needed or {}).items() if not _is_usable(path, mode)]
    kept = override if closed else 0
    _set(effective=kept, permitted=kept)
    if kept:
        _LOG.warning(
            "CAP_DAC_OVERRIDE is kept for another user's directory; run the server as that user",
            path=closed[0],
        )


def _is_usable(directory: Path, mode: int) -> bool:
    """Check access to a directory or, if it is missing or hidden, to its nearest ancestor."""
    places = directory, *directory.parents
    visible = (place for place in places if os.access(place, os.F_OK, effective_ids=True))
    return os.access(next(visible, directory), mode | os.X_OK, effective_ids=True)


def _permitted() -> int:
    sets = ctypes.create_string_buffer(_SETS.size)
    _check(_LIBC.capget(_HEADER, sets))
    return int(_SETS.unpack(sets.raw)[1])


def _set(*, effective: int, permitted: int) -> None:
    """Set this thread's capabilities. Without inheritable ones, it loses the ambient ones too."""
    _check(_LIBC.capset(_HEADER, _SETS.pack(effective, permitted, 0)))


def _check(result: int) -> None:
    if result:
        raise ConfigError(
            f"cannot drop capabilities: {os.strerror(ctypes.get_errno())};"
            " allow that with SystemCallFilter=capset in the server's unit"
        )
