"""Run wireguard-go on a TUN device without offloads.

    python -m wgmap.wg.without_offloads PROGRAM INTERFACE

Since version 0.0.20231211, wireguard-go coalesces consecutive UDP datagrams of a flow into one
packet (GRO), which the kernel splits only at the socket. A rate limit of nftables counts that
packet once, so a sender could exceed its limit many times over. wireguard-go has no option against
this, but it does not coalesce on a device that it inherits without ``IFF_VNET_HDR``.
"""

import os
import sys

from wgmap.errors import UnavailableError
from wgmap.net.tun import Tun


def main(program: str, interface: str) -> None:
    """Create the interface, and replace this process by wireguard-go in the foreground."""
    try:
        device = Tun(interface, persistent=False)
    except UnavailableError as error:
        sys.exit(str(error))
    os.set_inheritable(device.fileno(), True)
    environment = os.environ | {"WG_TUN_FD": str(device.fileno())}
    os.execve(program, [program, "-f", interface], environment)  # noqa: S606  # no shell is wanted


if __name__ == "__main__":
    main(*sys.argv[1:])
