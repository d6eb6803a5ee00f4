"""Which WireGuard this machine has."""

import shutil

from wgmap.errors import ConfigError
from wgmap.wg import kernel
from wgmap.wg.device import Backend
from wgmap.wg.process import UserspaceBackend


async def choose() -> Backend:
    """Return the backend to use, the kernel's where it has one; ConfigError where there is none."""
    if await kernel.available():
        return kernel.KernelBackend()
    if shutil.which("wireguard-go") is None:
        msg = "no WireGuard: the kernel has none, and wireguard-go is not installed"
        raise ConfigError(msg)
    return UserspaceBackend()
