"""Remove a lab: everything that carries its id, in whatever state.

No record of the created resources is needed, so this works after ``lab up`` was killed at any
point.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from wgmap.descriptors import pidfd_open, pidfd_send_signal
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.topology import Paths, interface_prefix, netns_prefix
from wgmap_chaos.lab.waiting import Deadline

NETNS_ROOT = Path("/run/netns")
UAPI_ROOT = Path("/run/wireguard")
USER_NAMESPACES = "workers/*/userns"  # in the directory of a shared gateway's machine
GRACE_S = 5.0
KILL_S = 20.0
EXIT_S = 0.2  # more for each process, because the kernel removes interfaces one at a time


class NamespaceId(NamedTuple):
    """The identity of a namespace; it is unique only while the namespace exists."""

    device: int
    inode: int


def remove(lab: str, paths: Paths) -> None:
    """Kill the lab's processes, and delete its namespaces, interfaces, sockets and state.

    Logs are kept. It is no error if nothing exists. Raises LabError if something cannot be removed.
    """
    names = namespaces(lab)
    with _keep_open([*(NETNS_ROOT / name for name in names), *_user_namespaces(paths)]) as ids:
        end_processes(ids)
        for name in names:
            delete_namespace(name)
        # A daemon may have entered a namespace just before its name was deleted.
        end_processes(ids)
    _remove_workers(paths)
    _delete_links(lab)
    for socket in sockets(lab):
        socket.unlink(missing_ok=True)
    paths.inventory.unlink(missing_ok=True)
    for path in paths.perishable:
        if path.exists():
            shutil.rmtree(path)


def _user_namespaces(paths: Paths) -> list[Path]:
    return list(paths.run.glob(f"*/{USER_NAMESPACES}"))


def _remove_workers(paths: Paths) -> None:
    """End the workers that a shared gateway's supervisor made as it ended, and unmount all."""
    with _keep_open(_user_namespaces(paths)) as ids:
        end_processes(ids)
    for mount in filter(Path.is_mount, list(paths.run.glob("*/workers"))):
        shell.run(["umount", "--lazy", str(mount)])


def namespaces(lab: str) -> list[str]:
    """Names of the lab's namespaces that exist."""
    if not NETNS_ROOT.is_dir():
        return []
    prefix = netns_prefix(lab)
    return sorted(path.name for path in NETNS_ROOT.iterdir() if path.name.startswith(prefix))


def links(lab: str) -> list[str]:
    """Names of the lab's interfaces in our own namespace: there should be none."""
    prefix = interface_prefix(lab)
    return sorted(path.name for path in Path("/sys/class/net").glob(f"{prefix}*"))


def sockets(lab: str) -> list[Path]:
    """Sockets of userspace WireGuard that belong to the lab."""
    return sorted(UAPI_ROOT.glob(f"{interface_prefix(lab)}*.sock"))


def namespace_id(path: Path) -> NamespaceId:
    """Return the identity of the namespace behind a file; raises OSError."""
    status = path.stat()
    return NamespaceId(status.st_dev, status.st_ino)


def netns_id(netns: str) -> NamespaceId:
    """Return the identity of a named namespace; raises OSError."""
    return namespace_id(NETNS_ROOT / netns)


def processes(ids: set[NamespaceId]) -> list[int]:
    """Pids of the living processes in these network or user namespaces, other than our own."""
    pids = []
    for pid in psutil.pids():
        with suppress(OSError):  # it has exited meanwhile
            if pid != os.getpid() and _is_inside(pid, ids) and alive(pid):
                pids.append(pid)
    return pids


def _is_inside(pid: int, ids: set[NamespaceId]) -> bool:
    # A worker's threads are in many network namespaces, but in one user namespace.
    return any(namespace_id(Path(f"/proc/{pid}/ns/{kind}")) in ids for kind in ("user", "net"))


def alive(pid: int) -> bool:
    """Return whether a process runs, or has not yet released its sockets and files.

    A killed process is a zombie as soon as its main thread has ended, while its other threads still
    hold its descriptors. An orphan can then stay a zombie for long.
    """
    try:
        process = psutil.Process(pid)
        is_zombie = process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
        return not is_zombie or process.num_threads() > 1
    except psutil.Error:
        return False


def end_processes(ids: set[NamespaceId]) -> None:
    """Send SIGTERM to every process in these namespaces, and later SIGKILL; raises LabError.

    The caller must hold the namespaces open, or another lab could reuse their identities.
    """
    if not ids:
        return
    grace = Deadline(GRACE_S, may_shrink=False)
    deadline = Deadline(KILL_S + EXIT_S * len(processes(ids)), may_shrink=False)
    terminated: set[int] = set()

    def gone() -> bool:
        remaining = processes(ids)
        for pid in remaining:
            if not grace.remaining:
                send_signal(pid, ids, signal.SIGKILL)
            elif pid not in terminated:
                terminated.add(pid)
                send_signal(pid, ids, signal.SIGTERM)
        return not remaining

    deadline.wait(gone, lambda: f"the end of the processes {processes(ids)}")


def send_signal(pid: int, ids: set[NamespaceId], number: signal.Signals) -> None:
    """Signal a process only if it is in one of these namespaces, without a race on its pid."""
    # For a process that ends while its link to the namespace is followed, Linux returns EACCES.
    with suppress(ProcessLookupError, FileNotFoundError, PermissionError):
        descriptor = pidfd_open(pid)
        try:
            if _is_inside(pid, ids):
                pidfd_send_signal(descriptor, number)
        finally:
            os.close(descriptor)


@contextmanager
def _keep_open(paths: list[Path]) -> Iterator[set[NamespaceId]]:
    """Hold namespaces open, so that their identities cannot be reused. Skip dangling links."""
    with ExitStack() as stack:
        files = [stack.enter_context(path.open("rb")) for path in paths if path.exists()]
        statuses = [os.fstat(file.fileno()) for file in files]
        yield {NamespaceId(status.st_dev, status.st_ino) for status in statuses}


def delete_namespace(name: str) -> None:
    """Delete the name of a namespace; a half-made one, too. Raises LabError."""
    subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
    try:
        (NETNS_ROOT / name).unlink(missing_ok=True)
    except OSError as error:
        raise LabError(f"namespace {name}: {error.strerror}") from error


def _delete_links(lab: str) -> None:
    for name in links(lab):
        with suppress(LabError):  # deleting one end of a veth pair deletes both
            shell.run(["ip", "link", "delete", "dev", name])
    if remaining := links(lab):
        raise LabError(f"interfaces that cannot be deleted: {', '.join(remaining)}")
