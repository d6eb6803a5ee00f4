"""``wgmap-agent run-tenant``: enters a tenant's namespaces, and becomes one of its programs.

The program is root only in the tenant's user namespace, with the capabilities for its network. On
the machine it is a user without a name. It can write only the tenant's state, and sees nothing
of the machine's /run, where the other tenants' directories and the daemons' sockets are.
"""

import fcntl
import os
import stat
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from wgmap.errors import UnavailableError
from wgmap_agent.paths import IDENTITY
from wgmap_agent.shared_gateway import syscalls

HOME = Path("/run/tenant")  # the tenant's directory, as its programs see it
NETNS_ROOT = Path("/run/netns")
# The names in that directory:
NETNS = "netns"  # a symbolic link to the network namespace
AGENT_CONFIG = "agent.toml"
RESOLVER_CONFIG = "dnsmasq.conf"
RESOLV_CONF = "resolv.conf"
STATE = "state"  # the only writable place, also for the sockets of wireguard-go

_CAPABILITIES = 10, 12, 13  # CAP_NET_BIND_SERVICE, CAP_NET_ADMIN, CAP_NET_RAW
_TUN = Path("/dev/net/tun")
_TUN_DEVICE = os.makedev(10, 200)


def command(program: str) -> list[str]:
    """Return the command line of a tenant's program: its agent, or its resolver (dnsmasq)."""
    if program == "agent":
        return [str(Path(sys.argv[0]).absolute()), "run", "--config", str(HOME / AGENT_CONFIG)]
    # Empty names keep dnsmasq from changing its user and group: the namespace has no others.
    options = "--keep-in-foreground", "--log-facility=-", "--pid-file", "--user=", "--group="
    return ["dnsmasq", *options, f"--conf-file={HOME / RESOLVER_CONFIG}"]


def run(directory: Path, argv: Sequence[str], *, is_agent: bool = False) -> NoReturn:
    """Replace this process by a program in the sandbox of a tenant. Raises UnavailableError."""
    try:
        network = os.open(directory / NETNS, os.O_RDONLY)
        syscalls.setns(network, syscalls.CLONE_NEWNET)
        # The machine's user namespace owns the mounts, so the tenant cannot undo them.
        syscalls.unshare(syscalls.CLONE_NEWNS | syscalls.CLONE_NEWIPC)
        _mount_files(directory)
        _become_tenant(fcntl.ioctl(network, syscalls.NS_GET_USERNS))
        if is_agent:
            _link_identity()
        os.execvpe(argv[0], list(argv), {"PATH": os.environ["PATH"]})  # noqa: S606
    except OSError as error:
        raise UnavailableError(f"cannot run the tenant in {directory}: {error}") from error


def _link_identity() -> None:
    """Point the identity file in a tenant's state directory at the supervisor's copy, by symlink.

    That copy has the current map servers. A running agent replaces the symlink when it saves a
    change. This runs as the tenant's user, because root opens no path in that directory.
    """
    link = HOME / STATE / IDENTITY
    link.unlink(missing_ok=True)
    link.symlink_to(Path("..", IDENTITY))


def _mount_files(directory: Path) -> None:
    syscalls.stop_propagation()
    os.umask(0o022)
    os.chdir(directory)  # The next mount hides its path.
    syscalls.mount_tmpfs(HOME.parent, "mode=755")
    HOME.mkdir()
    syscalls.bind(Path(), HOME)
    os.chdir("/")
    Path("/run/wireguard").symlink_to(HOME / STATE)

    resolv_conf = Path("/etc/resolv.conf").resolve()
    if resolv_conf.is_relative_to(HOME.parent):
        resolv_conf.parent.mkdir(parents=True, exist_ok=True)
        resolv_conf.touch()
    if resolv_conf.exists():
        syscalls.bind(HOME / RESOLV_CONF, resolv_conf)

    syscalls.mount_tmpfs(_TUN.parent, "mode=755")  # Some machines let only root open theirs.
    os.mknod(_TUN, stat.S_IFCHR, _TUN_DEVICE)
    _TUN.chmod(0o666)

    syscalls.mount_tmpfs(Path("/sys"), "mode=755")  # It has the other tenants' links and units.
    _expose_program_path()
    syscalls.set_read_only(Path("/"), True)
    syscalls.set_read_only(Path("/proc"), False)  # for the sysctls of the tenant's network
    syscalls.set_read_only(HOME / STATE, False)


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


def _become_tenant(user_namespace: int) -> None:
    os.setgroups([])
    syscalls.setns(user_namespace, syscalls.CLONE_NEWUSER)
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    # In a nested user namespace, a process would have all capabilities again.
    Path("/proc/sys/user/max_user_namespaces").write_text("0")
    last = int(Path("/proc/sys/kernel/cap_last_cap").read_text())
    for capability in range(last + 1):
        if capability not in _CAPABILITIES:
            syscalls.prctl(syscalls.PR_CAPBSET_DROP, capability)
    syscalls.prctl(syscalls.PR_SET_NO_NEW_PRIVS, 1)
