"""The WireGuard backends of this machine; the fixture ``backend`` runs a test with each.

Daemons take the kernel's WireGuard where there is one. So a test may assume a process of
wireguard-go only if it has started that itself; otherwise it uses the functions here.
"""

import asyncio
import json
import os

import pytest

from support.signals import kill
from wgmap.wg.kernel import KernelBackend, available
from wgmap.wg.process import UserspaceBackend
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.observation import wireguard_pid

KERNEL_HAS_WIREGUARD = os.geteuid() == 0 and asyncio.run(available())
BACKENDS = [
    pytest.param(UserspaceBackend(), id="userspace"),
    pytest.param(
        KernelBackend(),
        id="kernel",
        marks=pytest.mark.skipif(
            not KERNEL_HAS_WIREGUARD,
            reason="needs root, and a kernel with WireGuard (as in the guests of `make test-long`)",
        ),
    ),
]


def destroy_interface(namespace: Namespace, interface: str) -> None:
    """End a daemon's WireGuard interface: delete the kernel's link, or kill wireguard-go."""
    if KERNEL_HAS_WIREGUARD:
        namespace.ip("link", "delete", "dev", interface)
    else:
        kill(wireguard_pid(interface))


def interface_indexes(namespace: Namespace, *interfaces: str) -> list[int]:
    """Return the interfaces' indexes, which change if they are made anew. Raises KeyError."""
    links = json.loads(namespace.ip("-json", "link", "show"))
    indexes = {link["ifname"]: link["ifindex"] for link in links}
    return [indexes[interface] for interface in interfaces]
