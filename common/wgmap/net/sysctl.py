"""Kernel settings in /proc/sys, for the network namespace of the calling thread."""

import errno
from contextlib import suppress
from pathlib import Path

from wgmap.net.errors import NetworkError

ROOT = Path("/proc/sys")
MAX_BYTES = 4096  # of a value


def read(*path: str) -> str:
    """Return the value of a setting. Raises NetworkError.

    The path is given in parts instead of with dots, because interface names may contain dots.
    """
    try:
        # A router reads each second, and a buffered text file takes more system calls.
        with _file(path).open("rb", buffering=0) as file:
            return file.read(MAX_BYTES).decode("ascii").strip()
    except OSError as error:
        raise NetworkError(_describe(path), error.errno or errno.EIO) from error


def write(*path: str, value: int | str) -> None:
    """Write a setting and verify it. Raises NetworkError, with EIO if the value did not stick.

    Nothing is written if the setting already has the value, because /proc/sys may be read-only.
    """
    if read(*path) == str(value):
        return
    try:
        _file(path).write_text(f"{value}\n", encoding="ascii")
    except OSError as error:
        raise NetworkError(f"{_describe(path)} = {value}", error.errno or errno.EIO) from error
    if (actual := read(*path)) != str(value):
        raise NetworkError(f"{_describe(path)} = {value}: it is still {actual}", errno.EIO)


def allow_ipv6(interface: str) -> None:
    """Enable IPv6 on an interface, even if the host disables it, without automatic addresses."""
    # This fails in a container. If IPv6 is off there, adding the address reports the error.
    with suppress(NetworkError):
        write("net", "ipv6", "conf", interface, "addr_gen_mode", value=1)
        write("net", "ipv6", "conf", interface, "disable_ipv6", value=0)


def _file(path: tuple[str, ...]) -> Path:
    if any("/" in part or part in {"", ".", ".."} for part in path):
        raise NetworkError(_describe(path), errno.EINVAL)
    return ROOT.joinpath(*path)


def _describe(path: tuple[str, ...]) -> str:
    return "sysctl " + "/".join(path)
