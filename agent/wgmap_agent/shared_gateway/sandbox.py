"""Confines a worker, and within it the threads and programs of each tenant.

Linux keeps namespaces, user IDs and capabilities for each thread. That gives two rings:

``enter`` confines the worker's process. It is root only in its own user namespace, and on the
machine a range of users without names. It can write only its tenants' state, and sees nothing of
the machine's /run, where the other workers' directories and the daemons' sockets are. Only the
socket of ``wgmap.wg.napi_helper`` is mounted back. This ring holds against code that runs inside
the worker.

``Sandbox.enter_agent`` and ``enter_resolver`` confine one thread further, and with it the programs
that it starts: wireguard-go, nft and dnsmasq. They get a tenant's network, that tenant's directory
alone, a user of their own, and no capability beyond the network's. This ring holds against those
programs. It cannot hold against the worker's own code, whose threads share their memory.
"""

import errno
import os
import socket
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from wgmap import seccomp
from wgmap.descriptors import CLONE_NEWNET, setns
from wgmap.wg import napi
from wgmap_agent.host.store import CONTROL_KEY, TRUST
from wgmap_agent.paths import IDENTITY
from wgmap_agent.shared_gateway import budget, syscalls
from wgmap_agent.shared_gateway.messages import USERNS
from wgmap_agent.shared_gateway.placement import Worker
from wgmap_agent.shared_gateway.syscalls import Capability

WORKER_HOME = Path("/run/worker")  # the worker's directory, as its main thread sees it
HOME = Path("/run/tenant")  # a tenant's directory, as its threads and programs see it
# The names in that directory:
NETNS = "netns"  # the mount that keeps the network namespace
AGENT_CONFIG = "agent.toml"
RESOLVER_CONFIG = "dnsmasq.conf"
RESOLV_CONF = "resolv.conf"
STATE = "state"  # the only writable place, also for the sockets of wireguard-go

NETNS_ROOT = Path("/run/netns")
_AGENT_CAPABILITIES = Capability.NET_BIND_SERVICE, Capability.NET_ADMIN, Capability.NET_RAW
_RESOLVER_CAPABILITIES = (Capability.NET_BIND_SERVICE,)
# A worker has CAP_SYS_ADMIN for setns, unshare and bind mounts. These calls are its other uses
# in a user namespace; above all, they would expose the kernel's file systems.
_FORBIDDEN_CALLS = (
    *("mount", "umount2", "mount_setattr", "open_tree_attr", "pivot_root", "chroot"),
    *("fsopen", "fsconfig", "fsmount", "fspick", "quotactl", "quotactl_fd", "bpf"),
)
_KEPT_VARIABLES = "PATH", "JOURNAL_STREAM", "WGMAP_VERBOSE"
_TUN = Path("/dev/net/tun")
_TUN_DEVICE = os.makedev(10, 200)


class Sandbox:
    """The sandbox of this process, from ``enter``. Its methods raise OSError.

    They confine the calling thread for good, so call them in a new one.
    """

    def __init__(self, worker: Worker, bare_mounts: int) -> None:
        self._worker = worker
        self._bare_mounts = bare_mounts  # a mount namespace without the worker's directory

    def enter_agent(self, slot: int) -> None:
        """Give the calling thread the surroundings and rights of a tenant's agent."""
        self._enter_slot(slot)
        _become(self._worker.agent_id(slot), _AGENT_CAPABILITIES)
        _link_files()

    def enter_resolver(self, slot: int) -> None:
        """Give the calling thread those of a tenant's dnsmasq, whose user can read no key."""
        self._enter_slot(slot)
        _become(self._worker.resolver_id(slot), _RESOLVER_CAPABILITIES)

    def _enter_slot(self, slot: int) -> None:
        directory = WORKER_HOME / str(slot)
        with (directory / NETNS).open("rb") as network:
            setns(network.fileno(), CLONE_NEWNET)
        with ExitStack() as stack:
            mounts = {HOME: syscalls.clone_mount(directory)}
            stack.callback(os.close, mounts[HOME])
            resolv_conf = Path("/etc/resolv.conf").resolve()
            if resolv_conf.exists():
                mounts[resolv_conf] = syscalls.clone_mount(directory / RESOLV_CONF)
                stack.callback(os.close, mounts[resolv_conf])
            syscalls.unshare(syscalls.CLONE_FS)
            setns(self._bare_mounts, syscalls.CLONE_NEWNS)
            syscalls.unshare(syscalls.CLONE_NEWNS | syscalls.CLONE_NEWIPC)
            for target, mount in mounts.items():
                syscalls.attach(mount, target)


def enter(directory: Path, worker: Worker) -> Sandbox:
    """Confine this process, which is root and has one thread, to the worker with this directory.

    The directory is then at WORKER_HOME. Raises OSError.
    """
    with (directory / USERNS).open("rb") as user_namespace:
        # The machine's user namespace owns these, so the worker can neither undo the mounts nor
        # configure the empty network of its main thread.
        syscalls.unshare(syscalls.CLONE_NEWNS | CLONE_NEWNET)
        _mount_files(directory)
        os.setgroups([])
        bare_mounts = _make_bare_mounts(user_namespace.fileno())
        setns(user_namespace.fileno(), syscalls.CLONE_NEWUSER)
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    syscalls.unshare(syscalls.CLONE_NEWNS | syscalls.CLONE_NEWIPC)
    _limit_user_namespace()
    _drop_privileges()
    for name in os.environ.keys() - _KEPT_VARIABLES:
        del os.environ[name]
    return Sandbox(worker, bare_mounts)


# The worker's ring


def _mount_files(directory: Path) -> None:
    syscalls.stop_propagation()
    os.umask(0o022)
    resolv_conf = Path("/etc/resolv.conf").resolve()
    # A copy of the other workers' mounts would cost memory for each pair of tenants. The worker's
    # own directory stays attached all the time, or it would miss the mounts of a new slot.
    parking = Path("/sys")
    syscalls.mount_tmpfs(parking, "mode=755")  # It has the other tenants' links and units.
    syscalls.bind(directory, parking)
    os.chdir("/")
    with _keeping_socket(napi.AGENT_HELPER):
        for path in (directory.parent, NETNS_ROOT, HOME.parent):
            syscalls.unmount(path)
        syscalls.mount_tmpfs(HOME.parent, "mode=755")
    WORKER_HOME.mkdir()
    syscalls.bind(parking, WORKER_HOME)
    syscalls.unmount(parking)

    HOME.mkdir()
    Path("/run/wireguard").symlink_to(HOME / STATE)
    if resolv_conf.is_relative_to(HOME.parent):
        resolv_conf.parent.mkdir(parents=True, exist_ok=True)
        resolv_conf.touch()

    syscalls.mount_tmpfs(_TUN.parent, "mode=755")  # Some machines let only root open theirs.
    os.mknod(_TUN, stat.S_IFCHR, _TUN_DEVICE)
    _TUN.chmod(0o666)

    _expose_program_path()
    syscalls.set_read_only(Path("/"), True)
    syscalls.set_read_only(Path("/proc"), False)  # for the sysctls of the tenants' networks
    syscalls.set_read_only(WORKER_HOME, False)
    syscalls.set_read_only(WORKER_HOME, True, is_recursive=False)


@contextmanager
def _keeping_socket(path: Path) -> Iterator[None]:
    """Mount a socket back at its path after the block has covered it, if the machine has it."""
    if not path.is_socket():
        yield
        return
    mount = syscalls.clone_mount(path)
    try:
        yield
        path.parent.mkdir()
        path.touch()
        syscalls.attach(mount, path)
    finally:
        os.close(mount)


def _expose_program_path() -> None:
    """Make Python and wgmap readable in the sandbox, even below a private directory such as /root.

    The private directory is covered with a tmpfs, and only Python's paths are mounted back.
    """
    paths = {Path(name).resolve() for name in (sys.prefix, sys.base_prefix, *sys.path)}
    descriptors = {path: os.open(path, os.O_PATH) for path in sorted(paths) if path.is_dir()}
    for path, descriptor in descriptors.items():
        for parent in reversed(path.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                syscalls.mount_tmpfs(parent, "mode=755")
        if not path.exists():
            path.mkdir(parents=True)
            syscalls.bind(Path(f"/proc/self/fd/{descriptor}"), path)
        # It would outlive this mount namespace, and then lead to all that the mounts had covered.
        os.close(descriptor)


def _make_bare_mounts(user_namespace: int) -> int:
    """Return a mount namespace of the worker's user namespace, like ours but without WORKER_HOME.

    Each tenant's is a copy of it. Only the machine's root can remove that mount, and nobody can
    return from a user namespace, so a child process does it.
    """
    ours, theirs = socket.socketpair()
    child = os.fork()
    if child == 0:
        try:
            syscalls.unshare(syscalls.CLONE_NEWNS)
            syscalls.unmount(WORKER_HOME)
            setns(user_namespace, syscalls.CLONE_NEWUSER)
            syscalls.unshare(syscalls.CLONE_NEWNS)
            socket.send_fds(theirs, [b"made"], [os.open("/proc/self/ns/mnt", os.O_RDONLY)])
        except OSError as error:
            theirs.send(str(error).encode())
        finally:
            os._exit(0)
    theirs.close()
    with ours:
        answer, descriptors, _, _ = socket.recv_fds(ours, 1024, 1)
    os.waitpid(child, 0)
    if not descriptors:
        raise OSError(f"no mount namespace: {answer.decode()}")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def _limit_user_namespace() -> None:
    """Set the limits that the kernel applies to each user of our user namespace."""
    limits = Path("/proc/sys/user")
    # In a nested user namespace, a process would have all capabilities again.
    for kind in ("user", "pid", "uts", "cgroup", "time"):
        with suppress(FileNotFoundError):
            (limits / f"max_{kind}_namespaces").write_text("0")
    # The machine has one limit for the sum of all our users, which no single one must reach.
    (limits / "max_inotify_instances").write_text(str(budget.INOTIFY_INSTANCES_PER_USER))
    (limits / "max_inotify_watches").write_text(str(budget.INOTIFY_WATCHES_PER_USER))


def _drop_privileges() -> None:
    last = int(Path("/proc/sys/kernel/cap_last_cap").read_text())
    for capability in range(last + 1):
        if capability not in _AGENT_CAPABILITIES:  # No program can get it, not even one of root.
            syscalls.prctl(syscalls.PR_CAPBSET_DROP, capability)
    syscalls.set_capabilities(list(Capability), passed_on=())
    syscalls.prctl(syscalls.PR_SET_NO_NEW_PRIVS, 1)
    syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)  # A wireguard-go has the user of one thread.
    _forbid_calls()


def _forbid_calls() -> None:
    calls: list[seccomp.Call] = [(name, {}) for name in _FORBIDDEN_CALLS if seccomp.number_of(name)]
    # In a network namespace of its own, a worker would escape the supervisor's quota of neighbours.
    new_network = {0: seccomp.Flag(CLONE_NEWNET)}
    calls += [("unshare", new_network), ("clone", new_network)]
    seccomp.install(calls, seccomp.fail_with(errno.EPERM), otherwise=seccomp.ALLOW)
    # A filter cannot read the flags of clone3. After this error, libc uses clone.
    seccomp.install([("clone3", {})], seccomp.fail_with(errno.ENOSYS), otherwise=seccomp.ALLOW)


# A tenant's ring


def _become(user: int, capabilities: Collection[Capability]) -> None:
    syscalls.set_thread_user(user)
    syscalls.set_capabilities(capabilities, passed_on=capabilities)
    syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)  # A change of the user has reset it.


def _link_files() -> None:
    """Point some files in a tenant's state directory at the supervisor's copies, by symlinks.

    An agent replaces a symlink when it saves a change. That lasts, except for its identity, since
    the supervisor's copy has the current map servers. This runs as the tenant's user, because root
    opens no path in that directory.
    """
    (HOME / STATE / IDENTITY).unlink(missing_ok=True)
    for name in (IDENTITY, CONTROL_KEY, TRUST):
        if (HOME / name).exists():
            with suppress(FileExistsError):
                (HOME / STATE / name).symlink_to(Path("..", name))
