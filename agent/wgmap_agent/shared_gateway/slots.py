"""Creates and removes each tenant's slot on a shared gateway's machine.

A slot has a user namespace, a network namespace with a link to the machine, and a directory with
the files of the tenant's agent. All of them outlive the supervisor, but nothing is on a disk.

Root in a tenant's namespace is hostile. It can write only to its state directory, which is a file
system of its own with a fixed size. The machine's root never opens a path in there, which could be
a planted symbolic link.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path

from wgmap.errors import WgmapError
from wgmap.files import replace_file
from wgmap.net import conntrack
from wgmap.wg.process import exists
from wgmap_agent.host import forwarding
from wgmap_agent.host.store import CONTROL_KEY, TRUST
from wgmap_agent.shared_gateway import neighbours, syscalls
from wgmap_agent.shared_gateway.addresses import TENANT_INTERFACE, link_of
from wgmap_agent.shared_gateway.config import TenantsConfig
from wgmap_agent.shared_gateway.core import Version
from wgmap_agent.shared_gateway.files import Files
from wgmap_agent.shared_gateway.processes import end_process
from wgmap_agent.shared_gateway.sandbox import NETNS, STATE

NETNS_ROOT = Path("/run/netns")
STATE_LIMITS = "size=16m,nr_inodes=256"
KILL_ROUNDS = 5  # A process may fork while the others are killed.
IP_TIMEOUT_S = 30  # A tenant can fill its namespace with addresses, which ip then reads.
_VERSION = "version"  # the file that marks a slot as complete
_FLOATING = f"dev {TENANT_INTERFACE} label {TENANT_INTERFACE}:float"


class Slots:
    """Creates and removes the namespace, link and files of each tenant on this machine.

    Methods block, and raise WgmapError or OSError.
    """

    def __init__(self, config: TenantsConfig) -> None:
        self._config = config

    def directory(self, slot: int) -> Path:
        """Return the directory of a slot."""
        return self._config.directory / str(slot)

    def uid(self, slot: int) -> int:
        """Return the user and group ID on the machine to which root in a slot's namespace maps."""
        return self._config.first_uid + slot

    def installed(self) -> dict[int, Version]:
        """Return the installed tenant (ID and digests) of each slot, even of a half-made one."""
        names = (path.name for path in self._config.directory.iterdir())
        return {slot: self._version(slot) for slot in map(int, filter(str.isdecimal, names))}

    def complete(self) -> list[int]:
        """Return the slots that are neither damaged nor half made."""
        return [slot for slot, version in self.installed().items() if version.tenant]

    def create(self, slot: int) -> None:
        """Make an empty slot's directory, namespaces and link. ``mark`` completes it."""
        uid = self.uid(slot)
        directory = self.directory(slot)
        directory.mkdir()
        directory.chmod(0o750)
        os.chown(directory, 0, uid)
        (directory / NETNS).symlink_to(self._netns(slot))
        state = directory / STATE
        state.mkdir()
        syscalls.mount_tmpfs(state, f"{STATE_LIMITS},mode=700,uid={uid},gid={uid}")
        (state / CONTROL_KEY).symlink_to(Path("..", CONTROL_KEY))  # The tenant has no process yet.

        self._make_namespaces(slot)
        link = link_of(slot)
        # The slot's former tenant had the same address, and NAT would pass its connections on.
        conntrack.delete_from(link.tenant_address)
        _ip(link.machine_commands(self._netns(slot).name))
        with _entered(self._netns(slot)):
            _ip(link.tenant_commands())
            forwarding.enable({4, 6} if Path("/proc/sys/net/ipv6").exists() else {4}, None)

    def write(self, slot: int, files: Files) -> None:
        """Replace a slot's files, except its credentials, which only its agent renews."""
        directory = self.directory(slot)
        owner = self.uid(slot), self.uid(slot)
        for name, text in files.items():
            if name != TRUST:
                replace_file(directory / name, text.encode(), owner=owner, is_durable=False)
        if TRUST in files and not (directory / TRUST).exists():
            with suppress(FileExistsError):  # The tenant has no process yet.
                (directory / STATE / TRUST).symlink_to(Path("..", TRUST))
            replace_file(directory / TRUST, files[TRUST].encode(), owner=owner, is_durable=False)

    def mark(self, slot: int, version: Version) -> None:
        """Record a slot's installed ``Version``, which marks the slot as complete."""
        replace_file(self.directory(slot) / _VERSION, " ".join(version).encode(), is_durable=False)

    def set_floating(self, slot: int, address: IPv4Address | None) -> None:
        """Set or remove the floating address in a slot's namespace."""
        with _entered(self._netns(slot)):
            if address is None:
                _ip([f"address flush {_FLOATING}"])
            elif f" {address}/32 " not in _ip([f"address show {_FLOATING}"]):
                _ip([f"address flush {_FLOATING}", f"address add {address}/32 {_FLOATING}"])

    def has_too_many_neighbours(self, slot: int) -> bool:
        """Return whether a slot's namespace exists, and exceeds its quota of neighbour entries."""
        with suppress(FileNotFoundError), _entered(self._netns(slot)):
            return neighbours.exceeds_share()
        return False

    def disconnect(self, slot: int) -> None:
        """Delete a slot's link, if it exists. That ends all traffic of its tenant."""
        if exists(link_of(slot).name):
            _ip([f"link delete {link_of(slot).name}"])

    def remove(self, slot: int) -> None:
        """Remove the processes, namespaces and files of a disconnected slot, in whatever state."""
        netns = self._netns(slot)
        if netns.exists():
            _kill_processes(netns.name)
            _ip([f"netns delete {netns.name}"])
        state = self.directory(slot) / STATE
        if state.is_mount():
            syscalls.unmount(state)
        shutil.rmtree(self.directory(slot))

    def _netns(self, slot: int) -> Path:
        return NETNS_ROOT / f"{self._config.netns_prefix}{slot}"

    def _version(self, slot: int) -> Version:
        with suppress(FileNotFoundError):
            words = (self.directory(slot) / _VERSION).read_text().split(" ")
            if exists(link_of(slot).name) and self._has_interface(slot):
                return Version(*words)
        return Version("", "")

    def _has_interface(self, slot: int) -> bool:
        with _entered(self._netns(slot)):
            return exists(TENANT_INTERFACE)

    def _make_namespaces(self, slot: int) -> None:
        """Make a user namespace, and a named network namespace that belongs to it."""
        # The kernel charges a namespace's signals and inotify instances to the user who made it.
        # If that were root, one tenant could use up those of all others, and of the machine.
        user = f"--reuid={self.uid(slot)}", f"--regid={self.uid(slot)}", "--clear-groups"
        as_user = "setpriv", *user, "--inh-caps=+sys_admin", "--ambient-caps=+sys_admin"
        # This child ends when its input is closed.
        argv = *as_user, "unshare", "--user", "--net", "sh", "-c", "echo made; read line"
        with subprocess.Popen(  # noqa: S603
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as child:
            assert child.stdout is not None
            answer = child.stdout.readline().strip()
            if answer != "made":
                raise WgmapError(f"no user namespace ({answer}); see user.max_user_namespaces")
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{child.pid}/{name}").write_text(f"0 {self.uid(slot)} 1")
            _ip([f"netns attach {self._netns(slot).name} {child.pid}"])


def _kill_processes(netns: str) -> None:
    for _ in range(KILL_ROUNDS):
        pids = _ip([f"netns pids {netns}"]).split()
        if not pids:
            return
        for pid in pids:
            end_process(int(pid), signal.SIGKILL)
    raise WgmapError(f"the processes in the namespace {netns} do not end")


@contextmanager
def _entered(netns: Path) -> Iterator[None]:
    """Move the calling thread, and the programs that it starts, into a network namespace."""
    with Path("/proc/thread-self/ns/net").open("rb") as home, netns.open("rb") as target:
        syscalls.setns(target.fileno(), syscalls.CLONE_NEWNET)
        try:
            yield
        finally:
            syscalls.setns(home.fileno(), syscalls.CLONE_NEWNET)


def _ip(commands: Iterable[str]) -> str:
    argv = "timeout", "--verbose", str(IP_TIMEOUT_S), "ip", "-batch", "-"
    script = "".join(f"{command}\n" for command in commands)
    result = subprocess.run(  # noqa: S603
        argv, input=script, capture_output=True, text=True, errors="replace", check=False
    )
    if result.returncode:
        raise WgmapError(f"ip: {' '.join(result.stderr.split())}, in: {script.splitlines()}")
    return result.stdout
