"""Constants of Linux that Python lacks, and that differ among Debian's architectures."""

import os
from typing import NamedTuple


class Constants(NamedTuple):
    """The constants of one architecture, from linux/if_tun.h and asm/socket.h."""

    tunsetiff: int
    tunsetpersist: int
    tunsetoffload: int
    so_sndbufforce: int


def constants_of(machine: str) -> Constants:
    """Return the constants of an architecture, as ``uname -m`` names it."""
    write = 0x80000000 if machine.startswith(("mips", "ppc")) else 0x40000000  # asm/ioctl.h
    return Constants(
        tunsetiff=write | 0x0454CA,
        tunsetpersist=write | 0x0454CB,
        tunsetoffload=write | 0x0454D0,
        so_sndbufforce=31 if machine.startswith("mips") else 32,
    )


NATIVE = constants_of(os.uname().machine)
