"""The error raised when the kernel refuses a network operation."""

import errno
import os

from wgmap.errors import WgmapError


class NetworkError(WgmapError):
    """An operation on a link, address, route or socket failed; ``errno`` is the kernel's code."""

    def __init__(self, operation: str, code: int) -> None:
        self.errno = code
        name = errno.errorcode.get(code, str(code))
        super().__init__(f"{operation}: {os.strerror(code)} ({name})")
