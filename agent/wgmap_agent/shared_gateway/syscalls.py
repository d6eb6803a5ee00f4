"""The system calls for namespaces, mounts and capabilities that Python 3.11 lacks.

All functions raise OSError.
"""

import ctypes
import os
import struct
from pathlib import Path

CLONE_NEWNS = 0x0002_0000  # clone(2)
CLONE_NEWIPC = 0x0800_0000
CLONE_NEWUSER = 0x1000_0000
CLONE_NEWNET = 0x4000_0000
NS_GET_USERNS = 0xB701  # ioctl_ns(2)
PR_CAPBSET_DROP = 24  # prctl(2)
PR_SET_NO_NEW_PRIVS = 38
_MS_NOSUID = 0x2  # mount(2)
_MS_NOEXEC = 0x8
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x8_0000
_MS_SHARED = 0x10_0000
_MNT_DETACH = 0x2
_SYS_MOUNT_SETATTR = 442  # mount_setattr(2)
_MOUNT_ATTR_RDONLY = 0x1
_AT_RECURSIVE = 0x8000
_libc = ctypes.CDLL(None, use_errno=True)


def setns(descriptor: int, kind: int) -> None:
    """Move the calling thread into a namespace."""
    _check("setns", _libc.setns(descriptor, kind))


def unshare(kinds: int) -> None:
    """Move the calling thread into new namespaces."""
    _check("unshare", _libc.unshare(kinds))


def prctl(option: int, value: int) -> None:
    """Set an attribute of the calling thread."""
    _check("prctl", _libc.prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))))


def mount_tmpfs(target: Path, options: str) -> None:
    """Mount a new tmpfs."""
    flags = _MS_NOSUID | _MS_NOEXEC
    result = _libc.mount(b"tmpfs", bytes(target), b"tmpfs", flags, options.encode())
    _check(f"mount {target}", result)


def bind(source: Path, target: Path) -> None:
    """Bind-mount a file or a directory, with the mounts below it."""
    result = _libc.mount(bytes(source), bytes(target), None, _MS_BIND | _MS_REC, None)
    _check(f"mount {target}", result)


def unmount(target: Path) -> None:
    """Remove a mount, even if it is in use."""
    _check(f"umount {target}", _libc.umount2(bytes(target), _MNT_DETACH))


def share(target: Path) -> None:
    """Make later mounts below a mount appear in its copies, also in other mount namespaces."""
    _check(f"mount {target}", _libc.mount(None, bytes(target), None, _MS_SHARED, None))


def stop_propagation() -> None:
    """Keep the later mounts of this mount namespace out of all others."""
    _check("mount /", _libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None))


def set_read_only(target: Path, is_read_only: bool) -> None:
    """Forbid or allow writing to the mount at an absolute path, and to all mounts below it."""
    set_and_clear = (_MOUNT_ATTR_RDONLY, 0) if is_read_only else (0, _MOUNT_ATTR_RDONLY)
    attributes = struct.pack("4Q", *set_and_clear, 0, 0)
    size = ctypes.c_size_t(len(attributes))
    result = _libc.syscall(_SYS_MOUNT_SETATTR, -1, bytes(target), _AT_RECURSIVE, attributes, size)
    _check(f"mount_setattr {target}", result)


def _check(call: str, result: int) -> None:
    if result:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), call)
