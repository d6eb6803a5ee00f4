"""The system calls for namespaces, mounts and capabilities that Python 3.11 lacks.

Those that other programs need too are in ``wgmap.descriptors``. All functions raise OSError.
"""

import ctypes
import errno
import os
import struct
from collections.abc import Collection
from enum import IntEnum
from functools import cache
from pathlib import Path

from wgmap import seccomp
from wgmap.descriptors import checked

CLONE_FS = 0x0000_0200  # clone(2)
CLONE_NEWNS = 0x0002_0000
CLONE_NEWIPC = 0x0800_0000
CLONE_NEWUSER = 0x1000_0000
PR_SET_DUMPABLE = 4  # prctl(2)
PR_CAPBSET_DROP = 24
PR_SET_NO_NEW_PRIVS = 38
_PR_SET_KEEPCAPS = 8
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_RAISE = 2
_LINUX_CAPABILITY_VERSION_3 = 0x2008_0522  # capset(2)
_MS_NOSUID = 0x2  # mount(2)
_MS_NOEXEC = 0x8
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x8_0000
_MS_SHARED = 0x10_0000
_MNT_DETACH = 0x2  # umount(2)
_UMOUNT_NOFOLLOW = 0x8
_SYS_OPEN_TREE = 428  # open_tree(2); these numbers are the same on all architectures
_OPEN_TREE_CLONE = 0x1
_SYS_MOVE_MOUNT = 429  # move_mount(2)
_MOVE_MOUNT_F_EMPTY_PATH = 0x4
_SYS_MOUNT_SETATTR = 442  # mount_setattr(2)
_MOUNT_ATTR_RDONLY = 0x1
_AT_RECURSIVE = 0x8000
_libc = ctypes.CDLL(None, use_errno=True)


class Capability(IntEnum):
    """Those of capabilities(7) that a worker needs."""

    KILL = 5
    SETGID = 6
    SETUID = 7
    NET_BIND_SERVICE = 10
    NET_ADMIN = 12
    NET_RAW = 13
    SYS_CHROOT = 18
    SYS_ADMIN = 21


def unshare(kinds: int) -> None:
    """Move the calling thread into new namespaces."""
    checked(_libc.unshare(kinds), "unshare")


def prctl(option: int, value: int, second_value: int = 0) -> None:
    """Set an attribute of the calling thread."""
    checked(_libc.prctl(option, *map(ctypes.c_ulong, (value, second_value, 0, 0))), "prctl")


def set_thread_user(number: int) -> None:
    """Set all user and group IDs of the calling thread alone. It keeps its permitted capabilities.

    Linux has credentials for each thread, but the functions of libc change those of all threads.
    """
    prctl(_PR_SET_KEEPCAPS, 1)
    for call in ("setresgid", "setresuid"):
        checked(_libc.syscall(_number_with_32_bit_ids(call), number, number, number), call)


def set_capabilities(kept: Collection[Capability], passed_on: Collection[Capability]) -> None:
    """Drop the calling thread's other capabilities. Programs that it starts get ``passed_on``."""
    header = ctypes.create_string_buffer(struct.pack("Ii", _LINUX_CAPABILITY_VERSION_3, 0))
    permitted = sum(1 << capability for capability in kept)
    inheritable = sum(1 << capability for capability in passed_on)
    checked(_libc.capset(header, struct.pack("3I12x", permitted, permitted, inheritable)), "capset")
    for capability in passed_on:
        prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, capability)


def mount_tmpfs(target: Path, options: str) -> None:
    """Mount a new tmpfs."""
    flags = _MS_NOSUID | _MS_NOEXEC
    result = _libc.mount(b"tmpfs", bytes(target), b"tmpfs", flags, options.encode())
    checked(result, f"mount {target}")


def bind(source: Path, target: Path) -> None:
    """Bind-mount a file or a directory, with the mounts below it."""
    result = _libc.mount(bytes(source), bytes(target), None, _MS_BIND | _MS_REC, None)
    checked(result, f"mount {target}")


def clone_mount(source: Path) -> int:
    """Return a descriptor for a bind mount of a path, with the mounts below it, for ``attach``."""
    flags = _OPEN_TREE_CLONE | _AT_RECURSIVE | os.O_CLOEXEC
    return checked(_libc.syscall(_SYS_OPEN_TREE, -1, bytes(source), flags), f"open_tree {source}")


def attach(mount: int, target: Path) -> None:
    """Put a mount from ``clone_mount`` at an absolute path, also in another mount namespace."""
    flags = _MOVE_MOUNT_F_EMPTY_PATH
    result = _libc.syscall(_SYS_MOVE_MOUNT, mount, b"", -1, bytes(target), flags)
    checked(result, f"move_mount {target}")


def unmount(target: Path) -> None:
    """Remove the mount at a path, if there is one, with those below it, even if it is in use."""
    # The kernel is asked, because a bind mount within one file system looks like a plain directory.
    result = _libc.umount2(bytes(target), _MNT_DETACH | _UMOUNT_NOFOLLOW)
    if ctypes.get_errno() not in {errno.EINVAL, errno.ENOENT}:
        checked(result, f"umount {target}")


def share(target: Path) -> None:
    """Make later mounts below a mount appear in its copies, also in other mount namespaces."""
    checked(_libc.mount(None, bytes(target), None, _MS_SHARED, None), f"mount {target}")


def stop_propagation() -> None:
    """Keep the later mounts of this mount namespace out of all others."""
    checked(_libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None), "mount /")


def set_read_only(target: Path, is_read_only: bool, *, is_recursive: bool = True) -> None:
    """Forbid or allow writing to the mount at an absolute path, and to the mounts below it."""
    flags = _AT_RECURSIVE if is_recursive else 0
    set_and_clear = (_MOUNT_ATTR_RDONLY, 0) if is_read_only else (0, _MOUNT_ATTR_RDONLY)
    attributes = struct.pack("4Q", *set_and_clear, 0, 0)
    size = ctypes.c_size_t(len(attributes))
    result = _libc.syscall(_SYS_MOUNT_SETATTR, -1, bytes(target), flags, attributes, size)
    checked(result, f"mount_setattr {target}")


@cache
def _number_with_32_bit_ids(call: str) -> int | None:
    """Return the number of a system call. On 32-bit machines, the plain name has 16-bit IDs."""
    return seccomp.number_of(f"{call}32") or seccomp.number_of(call)
