"""Detect which WireGuard implementation this machine has."""

import shutil

from wgmap.errors import ConfigError
from wgmap.wg import kernel
from wgmap.wg.interface import Backend
from wgmap.wg.process import UserspaceBackend


async def choose() -> Backend:
    """Return the kernel backend if it is available, else wireguard-go. Raises ConfigError."""
    if await kernel.available():
        return kernel.KernelBackend()
    if shutil.which("wireguard-go") is None:
        msg = "no WireGuard: the kernel has none, and wireguard-go is not installed"
        raise ConfigError(msg)
    return UserspaceBackend()
