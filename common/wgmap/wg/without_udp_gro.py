"""Run wireguard-go so that it coalesces no UDP datagrams.

    python -m wgmap.wg.without_udp_gro PROGRAM ARGUMENT...

Since version 0.0.20231211, wireguard-go coalesces consecutive datagrams of a flow into one packet
(GRO), which the kernel splits only at the socket. A rate limit of nftables counts that packet once,
so a sender could exceed its limit many times over. wireguard-go has no option against this. But it
does without if the kernel refuses UDP offloads, as Linux before 6.2 does, so we refuse them.
"""

import errno
import os
import sys

from wgmap import seccomp
from wgmap.net import abi

# From linux/if_tun.h: TUN_F_CSUM, TSO4 and TSO6, with USO4 and USO6.
_TCP_AND_UDP_OFFLOADS = 0x01 | 0x02 | 0x04 | 0x20 | 0x40


def main(command: list[str]) -> None:
    """Replace this process by a command that cannot turn on the UDP offloads of a TUN device."""
    request = "ioctl", {1: abi.NATIVE.tunsetoffload, 2: _TCP_AND_UDP_OFFLOADS}
    try:
        seccomp.install([request], seccomp.fail_with(errno.EINVAL), otherwise=seccomp.ALLOW)
    except OSError as error:
        sys.exit(f"cannot turn off the UDP offloads of {command[0]}: {error}")
    os.execv(command[0], command)  # noqa: S606  # no shell is wanted


if __name__ == "__main__":
    main(sys.argv[1:])
