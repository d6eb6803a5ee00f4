"""Linux's descriptors for processes, namespaces, mounts and files in memory.

``os`` and ``signal`` lack these calls on Python 3.11, or have them only if Python was compiled with
recent headers, which its portable builds are not. All functions raise OSError, and their
descriptors are closed on exec.
"""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_SYS_PIDFD_SEND_SIGNAL = 424  # These numbers are the same on all architectures.
_SYS_FSOPEN = 430
_SYS_FSCONFIG = 431
_SYS_FSMOUNT = 432
_SYS_PIDFD_OPEN = 434
_SYS_PIDFD_GETFD = 438
_FSOPEN_CLOEXEC = 0x1  # fsopen(2)
_FSCONFIG_CMD_CREATE = 6  # fsconfig(2)
_FSMOUNT_CLOEXEC = 0x1  # fsmount(2)
CLONE_NEWNET = 0x4000_0000  # setns(2)
_MFD_CLOEXEC = 0x1  # memfd_create(2)
_MFD_ALLOW_SEALING = 0x2
F_ADD_SEALS = 1033  # fcntl(2)
F_SEAL_GROW = 0x4
_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor for a process, which becomes readable when that ends."""
    return checked(_libc.syscall(_SYS_PIDFD_OPEN, pid, 0))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to a descriptor's process, and never to a later one with the same PID."""
    checked(_libc.syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0))


def pidfd_getfd(pidfd: int, descriptor: int) -> int:
    """Return a copy of another process's descriptor."""
    return checked(_libc.syscall(_SYS_PIDFD_GETFD, pidfd, descriptor, 0))


def memfd_create(name: str) -> int:
    """Return a descriptor for an empty file in memory, which can be sealed."""
    return checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING))


def mount_detached(file_system: str) -> int:
    """Return a descriptor for a new mount, such as of "sysfs", that is attached to no path."""
    context = checked(_libc.syscall(_SYS_FSOPEN, file_system.encode(), _FSOPEN_CLOEXEC))
    try:
        checked(_libc.syscall(_SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0))
        return checked(_libc.syscall(_SYS_FSMOUNT, context, _FSMOUNT_CLOEXEC, 0))
    finally:
        os.close(context)


def setns(namespace: int, kind: int) -> None:
    """Move the calling thread into a descriptor's namespace. ``kind`` is a flag of clone(2)."""
    checked(_libc.setns(namespace, kind), "setns")


@contextmanager
def in_network(namespace: int) -> Iterator[None]:
    """Keep the calling thread in a descriptor's network namespace during the block.

    Sockets, threads and programs that it makes meanwhile stay there.
    """
    with Path("/proc/thread-self/ns/net").open("rb") as home:
        setns(namespace, CLONE_NEWNET)
        try:
            yield
        finally:
            setns(home.fileno(), CLONE_NEWNET)


def checked(result: int, call: str | None = None) -> int:
    """Return the result of a call through ctypes, or raise its errno, with ``call`` as the name."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), call)
    return result
