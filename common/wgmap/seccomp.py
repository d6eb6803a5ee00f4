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
_MASKED_EQUAL = 7
_COMPARISON = struct.Struct("IIQQ")  # scmp_arg_cmp: position, operator, and its two operands


class Flag(int):
    """A value in a ``Call`` that matches every argument with these bits set."""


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
        tests = b"".join(_compare(place, value) for place, value in values.items())
        _check(library.seccomp_rule_add_array(rules, action, number, len(values), tests))
    _check(library.seccomp_load(rules))
    library.seccomp_release(rules)


def number_of(name: str) -> int | None:
    """Return the number of a system call, or None if this architecture or libseccomp lacks it.

    Raises OSError.
    """
    number: int = _load().seccomp_syscall_resolve_name(name.encode())
    return number if number >= 0 else None


def _compare(place: int, value: int) -> bytes:
    if isinstance(value, Flag):
        return _COMPARISON.pack(place, _MASKED_EQUAL, value, value)
    return _COMPARISON.pack(place, _EQUAL, value, 0)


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
