"""Filters for system calls: seccomp(2).

libseccomp, which systemd needs too, knows the numbers of the calls on each architecture.
"""

import ctypes
import os
import struct
from collections.abc import Iterable, Mapping
from typing import TypeAlias

# A system call's name, and the values that some of its arguments have, by position.
Call: TypeAlias = tuple[str, Mapping[int, int]]

# From seccomp.h.
ALLOW = 0x7FFF0000
_ERRNO = 0x00050000
_EQUAL = 4
_COMPARISON = struct.Struct("IIQ8x")  # scmp_arg_cmp: position, operator, value


def fail_with(code: int) -> int:
    """Return the action that makes a call fail with this errno."""
    return _ERRNO | code


def install(calls: Iterable[Call], action: int, *, otherwise: int) -> None:
    """Apply ``action`` to these calls, and ``otherwise`` to all others, irreversibly.

    The filter also holds for the programs that this thread starts. Raises OSError, whose text says
    what is needed.
    """
    library = _load()
    library.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(library.seccomp_init(otherwise))
    for name, values in calls:
        number = library.seccomp_syscall_resolve_name(name.encode())
        tests = b"".join(_COMPARISON.pack(place, _EQUAL, value) for place, value in values.items())
        _check(library.seccomp_rule_add_array(rules, action, number, len(values), tests))
    _check(library.seccomp_load(rules))
    library.seccomp_release(rules)


def number_of(name: str) -> int | None:
    """Return the number of a system call, or None if this architecture or libseccomp lacks it.

    Raises OSError.
    """
    number: int = _load().seccomp_syscall_resolve_name(name.encode())
    return number if number >= 0 else None


def _load() -> ctypes.CDLL:
    try:
        return ctypes.CDLL("libseccomp.so.2")
    except OSError as error:
        raise OSError(f"{error}; install libseccomp2") from error


def _check(result: int) -> None:
    if result:
        raise OSError(
            f"{os.strerror(-result)}; it needs a kernel with seccomp filters, and"
            " SystemCallFilter=seccomp in its unit"
        )
