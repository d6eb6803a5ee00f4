"""Switches off threaded NAPI, which costs a kernel thread for each peer of a WireGuard interface.

It is WireGuard's default since Linux 6.16, and in some updates of older series. A map server has a
peer for each enrolled host, so the threads reach ``kernel.threads-max``, and then no process of the
machine can start. Without the threads, packets are received in softirqs, as on older kernels.

The only switch is the interface's file ``threaded`` in sysfs. Netlink's ``napi-set`` needs a NAPI
ID, which WireGuard's instances lack, and would not apply to later peers. The file is root's, so a
daemon in a sandbox asks ``napi_helper``. Start reading at ``switch_off``.
"""

import asyncio
import errno
import os
import secrets
import socket
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from wgmap.descriptors import mount_detached

# An idle peer's memory in the kernel. tests/e2e/wg/test_peer_cost.py measures both.
PEER_BYTES = 3 << 10
THREAD_BYTES = 30 << 10  # in addition

# The sockets of napi_helper. Only root and a package's own user can enter its directory.
AGENT_HELPER = Path("/run/wgmap-agent-napi/socket")
SERVER_HELPER = Path("/run/wgmap-server-napi/socket")
HELPER_TIMEOUT_S = 15.0  # systemd may have to start it first.

_SYSFS = Path("/sys")
_PROC = Path("/proc")


async def switch_off(interface: str) -> None:
    """End the threads of a WireGuard interface in this namespace, and prevent new ones.

    It does nothing if they are off. Raises OSError: EOPNOTSUPP if they are on and the interface
    has no peer, because Linux then refuses the change.
    """
    try:
        with _directory_of(interface) as directory:
            switch_off_at(directory)
    except OSError as error:
        helper = _find_helper()
        if helper is None or error.errno == errno.EOPNOTSUPP:
            raise
        await _ask(helper, interface)


def switch_off_at(directory: Path) -> None:
    """Do what ``switch_off`` does, in an interface's directory of sysfs and without the helper."""
    if _is_on(directory):
        (directory / "threaded").write_bytes(b"0")


def is_threaded(interface: str) -> bool:
    """Return whether each peer of an interface gets a thread; False if sysfs does not tell."""
    with suppress(OSError), _directory_of(interface) as directory:
        return _is_on(directory)
    return False


def count_threads(interfaces: Collection[str]) -> int:
    """Return how many threads the interfaces with these names have, in all network namespaces."""
    names = {f"napi/{interface}-0\n".encode() for interface in interfaces}  # 0 is the NAPI ID.
    names |= {name[:15] + b"\n" for name in names}  # Linux before 5.17 cuts them short.
    count = 0
    for path in _PROC.glob("[0-9]*/comm"):
        with suppress(OSError):  # The process has ended.
            count += path.read_bytes() in names
    return count


@contextmanager
def mounted_sysfs() -> Iterator[Path]:
    """Yield a sysfs of this thread's network namespace, which no other process sees.

    Raises OSError, with EPERM if the thread lacks CAP_SYS_ADMIN.
    """
    mount = mount_detached("sysfs")
    try:
        yield Path(f"/proc/thread-self/fd/{mount}")
    finally:
        os.close(mount)


@contextmanager
def _directory_of(interface: str) -> Iterator[Path]:
    """Yield the directory in sysfs of an interface of this namespace. Raises OSError."""
    with ExitStack() as stack:
        # /sys shows the network namespace of whoever mounted it, so it is only the second choice.
        try:
            sysfs = stack.enter_context(mounted_sysfs())
        except OSError:
            sysfs = _SYSFS
        directory = sysfs / "class/net" / interface
        if int((directory / "ifindex").read_bytes()) != socket.if_nametoindex(interface):
            raise OSError(errno.ENODEV, f"{sysfs} shows another network namespace")
        yield directory


def _is_on(directory: Path) -> bool:
    return int((directory / "threaded").read_bytes()) != 0


def _find_helper() -> Path | None:
    reachable = (path for path in (AGENT_HELPER, SERVER_HELPER) if os.access(path, os.W_OK))
    return next(reachable, None)


async def _ask(helper: Path, interface: str) -> None:
    """Have the helper switch an interface's threads off. ``napi_helper`` has the protocol."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.setblocking(False)
        connection.bind(f"\0{secrets.token_hex(8)}/{interface}")
        connection.connect(str(helper))  # A unix socket connects at once, or fails.
        async with asyncio.timeout(HELPER_TIMEOUT_S):
            answer = await asyncio.get_running_loop().sock_recv(connection, 1)
    code = answer[0] if answer else errno.ECONNRESET
    if code:
        raise OSError(code, os.strerror(code))
