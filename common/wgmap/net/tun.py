"""TUN devices (Documentation/networking/tuntap.rst of Linux)."""

import errno
import fcntl
import os
import struct
from functools import partial
from io import FileIO

from wgmap.errors import UnavailableError
from wgmap.net import abi

_MAX_PACKET = 65_535  # bytes
_IFF_TUN = 0x0001  # linux/if_tun.h
_IFF_NO_PI = 0x1000
_REASONS = {
    errno.EBUSY: "another process reads it",
    errno.EINVAL: "there is an interface of this name that is no TUN",
    errno.EPERM: "this needs root or CAP_NET_ADMIN",
}


class Tun(FileIO):
    """An open, non-blocking TUN device. The host receives the packets that are written to it.

    ``take()`` returns the next packet that was redirected to the device, or None.
    """

    def __init__(self, name: str, *, persistent: bool = True) -> None:
        """Adopt or create the device. Raises UnavailableError.

        Unless it is ``persistent``, closing it removes the device.
        """
        self.take = partial(self.read, _MAX_PACKET)
        try:
            super().__init__("/dev/net/tun", "r+")
        except OSError as error:
            advice = "load the module tun; a container must be given this device"
            raise UnavailableError(f"/dev/net/tun: {error.strerror}: {advice}") from error
        try:
            os.set_blocking(self.fileno(), False)
            request = struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI)
            fcntl.ioctl(self, abi.NATIVE.tunsetiff, request)
            fcntl.ioctl(self, abi.NATIVE.tunsetpersist, int(persistent))
        except OSError as error:
            self.close()
            code = error.errno or errno.EIO
            reason = _REASONS.get(code, os.strerror(code))
            raise UnavailableError(f"TUN device {name}: {reason}") from error
