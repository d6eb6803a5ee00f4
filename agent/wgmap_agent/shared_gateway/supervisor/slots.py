"""Creates and removes each tenant's slot on a shared gateway's machine, and its worker's.

A slot has a network namespace with a link to the machine, and a directory with the files of the
tenant's agent. A worker has a user namespace, which owns the network namespaces of its slots, and a
directory that contains theirs. It comes with its first slot, and goes with its last. All of this
outlives the supervisor and the worker's process, but nothing is on a disk::

    107 -> workers/100-199/107
    workers/100-199/        orders.json, socket, userns, resolvers/
    workers/100-199/107/    agent.toml, the keys, version, netns, state/

A worker is hostile. It can write only to resolvers/ and to each state/, which are file systems of
their own with a fixed size. The machine's root never opens a path in there, which could be a
planted symbolic link.
"""

import os
import select
import shutil
import subprocess
import threading
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ipaddress import ip_interface
from pathlib import Path

from wgmap.addresses import IPAddress
from wgmap.descriptors import in_network
from wgmap.errors import ConflictError, WgmapError
from wgmap.files import replace_file
from wgmap.net import conntrack, neighbour_discovery, sysctl
from wgmap.net.errors import NetworkError
from wgmap.wg.process import exists
from wgmap_agent.host import forwarding
from wgmap_agent.host.store import TRUST
from wgmap_agent.shared_gateway import budget, syscalls
from wgmap_agent.shared_gateway.addresses import CONTROL_PORT, DATA_PORT, TENANT_INTERFACE, link_of
from wgmap_agent.shared_gateway.messages import RESOLVERS, USERNS, WORKERS, worker_directory
from wgmap_agent.shared_gateway.placement import Worker
from wgmap_agent.shared_gateway.sandbox import (
    NETNS,
    NETNS_ROOT,
    RESOLV_CONF,
    RESOLVER_CONFIG,
    STATE,
)
from wgmap_agent.shared_gateway.supervisor import (
    capacity,
    handoff_link,
    iproute2,
    leaked_namespaces,
    neighbours,
)
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig
from wgmap_agent.shared_gateway.supervisor.core import Installed, Version
from wgmap_agent.shared_gateway.supervisor.files import Files
from wgmap_agent.shared_gateway.supervisor.handoff import Handoff
from wgmap_agent.shared_gateway.supervisor.launcher import Launcher
from wgmap_agent.shared_gateway.supervisor.processes import ProcessLauncher, kill_members
from wgmap_agent.shared_gateway.supervisor.units import UnitLauncher

STATE_LIMITS = "size=16m,nr_inodes=256"
UNSHARE_TIMEOUT_S = 30  # A worker can send SIGSTOP to any process in its user namespace.
_VERSION = "version"  # the file that marks a slot as complete
_HANDOFF = "handoff"  # the file with the addresses of its hand-off, once that link is complete
_PUBLIC_FILES = RESOLVER_CONFIG, RESOLV_CONF  # All others are for the agent's user alone.


def make_launcher(config: SharedGatewayConfig) -> Launcher:
    """Return the launcher that a machine's configuration names."""
    return UnitLauncher() if config.launcher == "systemd" else ProcessLauncher(config.directory)


class Slots:
    """Creates and removes the namespace, link and files of each tenant on this machine.

    Methods block, and raise WgmapError or OSError. Threads may work on different slots at once.
    """

    def __init__(self, config: SharedGatewayConfig) -> None:
        self._config = config
        self._launcher = make_launcher(config)
        self._lock = threading.Lock()  # for the making and removal of workers
        self._leaked = leaked_namespaces.LeakedNamespaces()

    def directory(self, slot: int) -> Path:
        """Return the directory of a slot."""
        return self._config.directory / str(slot)

    def worker(self, slot: int) -> Worker | None:
        """Return the worker of a slot, or None if the slot is empty."""
        link = self.directory(slot)
        return Worker.parse(link.readlink().parent.name) if link.is_symlink() else None

    def workers(self) -> list[Worker]:
        """Return the workers that are installed."""
        return [Worker.parse(path.name) for path in self._config.directory.glob(f"{WORKERS}/*")]

    def uid(self, slot: int) -> int:
        """Return the user and group ID on the machine of an installed slot's agent."""
        worker = self.worker(slot)
        if worker is None:
            raise WgmapError(f"{self.directory(slot)} is gone")
        return worker.machine_ids(self._config.first_uid)[worker.agent_id(slot)]

    def installed(self) -> dict[int, Installed]:
        """Return the content of each slot, even of a half-made one. It enters each of them."""
        names = (path.name for path in self._config.directory.iterdir())
        return {
            slot: Installed(self.version(slot), worker)
            for slot in map(int, filter(str.isdecimal, names))
            if (worker := self.worker(slot))
        }

    def version(self, slot: int) -> Version:
        """Return what ``mark`` has recorded; its tenant is "" if the slot is damaged or empty."""
        with suppress(FileNotFoundError):
            words = (self.directory(slot) / _VERSION).read_text().split(" ")
            if exists(link_of(slot).name) and self._has_interface(slot):
                return Version(*words)
        return Version("", "")

    def create(self, slot: int, worker: Worker, handoff: Handoff | None = None) -> None:
        """Make an empty slot's directory, namespace and link. ``mark`` completes it.

        A hand-off gets only its policy rules here; ``set_fallbacks`` and ``attach`` do the rest.

        After a change of ``tenants_per_worker``, it raises ConflictError until the slots of the
        former workers with the same user IDs have been removed.
        """
        directory = self._worker_directory(worker) / str(slot)
        with self._lock:
            self._check_ids(worker)
            # The link comes first, because ``installed`` and ``remove`` find all else through it.
            self.directory(slot).symlink_to(directory.relative_to(self._config.directory))
            self._prepare(worker)
            _make_directory(directory)
        state = directory / STATE
        state.mkdir()
        uid = self.uid(slot)
        syscalls.mount_tmpfs(state, f"{STATE_LIMITS},mode=700,uid={uid},gid={uid}")

        enter = "nsenter", f"--user={directory.parent / USERNS}"
        with _unshared([*enter, "unshare", "--net"]) as process:
            _pin(process / "ns/net", directory / NETNS)
        NETNS_ROOT.mkdir(mode=0o755, exist_ok=True)
        self._netns(slot).symlink_to(directory.absolute() / NETNS)
        link = link_of(slot)
        # The slot's former tenant had the same address, and NAT would pass its connections on.
        conntrack.delete_from(link.tenant_address)
        iproute2.ip(link.machine_commands(self._netns(slot).name))
        with _entered(self._netns(slot)):
            iproute2.ip(link.tenant_commands())
            forwarding.enable({4, 6} if Path("/proc/sys/net/ipv6").exists() else {4}, None)
            # A new wireguard-go binds an ephemeral port, and the machine forwards no spare one.
            reserved = f"{DATA_PORT},{CONTROL_PORT}"
            sysctl.write("net", "ipv4", "ip_local_reserved_ports", value=reserved)
            if handoff is not None:
                handoff_link.add_policy_rules(handoff)

    def set_fallbacks(self, slot: int, handoff: Handoff) -> None:
        """Give a slot the fallback routes of its hand-off, whether or not it has some already."""
        with _entered(self._netns(slot)):
            handoff_link.set_fallbacks(handoff)

    def attach(self, slot: int, handoff: Handoff) -> None:
        """Make the link of a slot's hand-off, in place of whatever is left of a former one."""
        marker = self.directory(slot) / _HANDOFF
        marker.unlink(missing_ok=True)
        with _entered(self._netns(slot)):
            handoff_link.delete()
        handoff_link.seal(handoff.interface)
        handoff_link.attach(handoff.interface, self._netns(slot).name)
        with _entered(self._netns(slot)):
            handoff_link.configure(handoff)
        # A failover must not wait until a restarted supervisor has planned this slot.
        addresses = " ".join(map(str, handoff.addresses))
        replace_file(marker, addresses.encode(), is_durable=False)

    def is_attached(self, slot: int) -> bool:
        """Return whether the last ``attach`` of a slot has succeeded."""
        return (self.directory(slot) / _HANDOFF).exists()

    def set_role(self, slot: int, *, is_active: bool) -> None:
        """Add and announce the addresses of a slot's hand-off, or delete them.

        It fails if the link is gone or half made.
        """
        addresses = (self.directory(slot) / _HANDOFF).read_text().split()
        with _entered(self._netns(slot)):
            handoff_link.set_role(map(ip_interface, addresses), is_active=is_active)

    def probe(self, slot: int, handoff: Handoff) -> str:
        """Ask a slot's router by ARP and ND. Describe its silence, or return ""."""
        silent = [hop for hop in handoff.next_hops if not self._is_answering(slot, hop)]
        return handoff.describe_silence(silent) if silent else ""

    def _is_answering(self, slot: int, hop: IPAddress) -> bool:
        with suppress(NetworkError, OSError), _entered(self._netns(slot)):  # The link is down.
            own = handoff_link.read_hardware_address()
            return neighbour_discovery.is_answering(handoff_link.INDEX, own, hop)
        return False

    def write(self, slot: int, files: Files) -> None:
        """Replace a slot's files, except its credentials, which only its agent renews."""
        owner = self.uid(slot), self.uid(slot)
        for name, text in files.items():
            path = self.directory(slot) / name
            if name != TRUST or not path.exists():
                mode = 0o644 if name in _PUBLIC_FILES else 0o600
                replace_file(path, text.encode(), mode=mode, owner=owner, is_durable=False)

    def mark(self, slot: int, version: Version) -> None:
        """Record a slot's installed ``Version``, which marks the slot as complete."""
        replace_file(self.directory(slot) / _VERSION, " ".join(version).encode(), is_durable=False)

    def has_too_many_neighbours(self, slot: int, *, has_handoff: bool) -> bool:
        """Return whether a slot's namespace exists, and exceeds its quota of neighbour entries."""
        with suppress(FileNotFoundError), _entered(self._netns(slot)):
            return neighbours.exceeds_share(handoff_link.INDEX if has_handoff else None)
        return False

    def disconnect(self, slot: int) -> None:
        """Delete a slot's links, if they exist. That ends all traffic of its tenant."""
        if exists(link_of(slot).name):
            iproute2.ip([f"link delete {link_of(slot).name}"])
        if self._has_namespace(slot):
            with _entered(self._netns(slot)):
                handoff_link.delete()

    def remove(self, slots: Collection[int]) -> None:
        """Remove the processes, namespaces and files of disconnected slots, in whatever state.

        Their workers must have released them. A worker that is left without slots is removed too.
        Each call looks at all processes of the machine, so pass many slots at once.
        """
        workers = {slot: self.worker(slot) for slot in slots}
        with self._lock:
            emptied = [
                worker
                for worker in set(filter(None, workers.values()))
                if all(slot in slots or self.worker(slot) != worker for slot in worker.slots)
            ]
            for worker in emptied:
                self._launcher.remove(worker)
            self._kill_programs(workers, emptied)
            for slot in slots:
                if workers[slot] and workers[slot] not in emptied:
                    self._mark_namespace(slot)
                self._delete_files(slot)
            for worker in emptied:
                _delete_directory(self._worker_directory(worker), USERNS, RESOLVERS)
            if not self.workers():
                syscalls.unmount(self._config.directory / WORKERS)
                _delete_directory(self._config.directory / WORKERS)
            for slot in slots:
                self.directory(slot).unlink(missing_ok=True)

    def kill_leaking_workers(self, now: float) -> list[Worker]:
        """Kill all processes of the workers that keep a removed slot's namespace; return those.

        Call it each second while the neighbour tables are crowded. The workers start again.
        """
        slots = self._leaked.take(now, leaked_namespaces.find())
        shared = (worker for worker in self.workers() if len(worker.slots) > 1)
        leaking = [worker for worker in shared if not slots.isdisjoint(worker.slots)]
        for worker in leaking:
            self._kill_worker(worker)
        return leaking

    def _kill_programs(
        self, workers: Mapping[int, Worker | None], emptied: Collection[Worker]
    ) -> None:
        """Kill the processes of some slots, given with their workers, and of emptied workers."""
        users: defaultdict[Path, set[int]] = defaultdict(set)
        for slot, worker in workers.items():
            if worker:
                ids = worker.machine_ids(self._config.first_uid)
                own = ids[worker.agent_id(slot)], ids[worker.resolver_id(slot)]
                users[self._user_namespace(worker)].update(ids if worker in emptied else own)
        networks = list(map(self._netns, workers))
        try:
            kill_members(networks, users)
        except WgmapError:
            suspects = set(workers.values())
            suspect = suspects.pop()
            if suspects or suspect is None:  # The caller repeats a batch slot by slot.
                raise
            self._kill_worker(suspect)  # It keeps starting programs for a removed tenant.
            kill_members(networks, users)

    def _mark_namespace(self, slot: int) -> None:
        if self._has_namespace(slot):
            with self._netns(slot).open("rb") as namespace:
                leaked_namespaces.mark(namespace.fileno(), slot)

    def _delete_files(self, slot: int) -> None:
        self._netns(slot).unlink(missing_ok=True)
        _delete_directory(self.directory(slot).resolve(), STATE, NETNS)

    def _netns(self, slot: int) -> Path:
        return NETNS_ROOT / f"{self._config.netns_prefix}{slot}"

    def _has_namespace(self, slot: int) -> bool:
        return os.path.ismount(self._netns(slot).resolve())

    def _has_interface(self, slot: int) -> bool:
        if not self._has_namespace(slot):
            return False
        with _entered(self._netns(slot)):
            return exists(TENANT_INTERFACE)

    # Workers

    def _worker_directory(self, worker: Worker) -> Path:
        return worker_directory(self._config.directory, worker.name)

    def _user_namespace(self, worker: Worker) -> Path:
        return self._worker_directory(worker) / USERNS

    def _kill_worker(self, worker: Worker) -> None:
        self._launcher.kill(worker)
        kill_members((), {self._user_namespace(worker): worker.machine_ids(self._config.first_uid)})

    def _check_ids(self, worker: Worker) -> None:
        """Raise ConflictError if a new worker would share a user ID with an installed one."""
        if len(worker.slots) == 1 or self._worker_directory(worker).exists():
            return
        for other in self.workers():
            if len(other.slots) > 1 and other.first <= worker.last and worker.first <= other.last:
                raise ConflictError(f"the former worker {other.name} still has tenants")

    def _prepare(self, worker: Worker) -> None:
        """Make what is missing of a worker's directory and user namespace."""
        directory = self._worker_directory(worker)
        if not directory.parent.is_mount():
            directory.parent.mkdir(exist_ok=True)
            syscalls.mount_tmpfs(directory.parent, "mode=700")
            syscalls.share(directory.parent)  # A running worker must see the mounts of new slots.
        _make_directory(directory)
        ids = worker.machine_ids(self._config.first_uid)
        if not (directory / RESOLVERS).is_mount():
            (directory / RESOLVERS).mkdir(exist_ok=True)
            options = f"size=1m,nr_inodes=256,mode=700,uid={ids[0]},gid={ids[0]}"
            syscalls.mount_tmpfs(directory / RESOLVERS, options)
        if not os.path.ismount(directory / USERNS):
            _make_user_namespace(directory / USERNS, ids)
        capacity.raise_inotify_limit(budget.INOTIFY_INSTANCES_PER_USER * len(ids))


def _make_user_namespace(path: Path, ids: range) -> None:
    """Make a user namespace whose users, from 0 on, are ``ids`` on the machine, and mount it."""
    # The kernel charges a namespace's signals and inotify instances to the user who made it.
    # If that were root, one worker could use up those of all others, and of the machine.
    user = f"--reuid={ids[0]}", f"--regid={ids[0]}", "--clear-groups"
    as_user = "setpriv", *user, "--inh-caps=+sys_admin", "--ambient-caps=+sys_admin"
    with _unshared([*as_user, "unshare", "--user"]) as process:
        for name in ("uid_map", "gid_map"):
            (process / name).write_text(f"0 {ids[0]} {len(ids)}")
        _pin(process / "ns/user", path)


@contextmanager
def _unshared(command: Sequence[str]) -> Iterator[Path]:
    """Keep a process in the namespaces that a command makes, and yield its directory in /proc."""
    argv = *command, "sh", "-c", "echo made; read line"
    pipe = subprocess.PIPE
    with subprocess.Popen(  # noqa: S603
        argv, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, cwd="/"
    ) as child:
        try:
            assert child.stdout is not None
            output = select.poll()
            output.register(child.stdout, select.POLLIN)
            is_ready = output.poll(UNSHARE_TIMEOUT_S * 1000)
            answer = os.read(child.stdout.fileno(), 1024) if is_ready else b"no answer"
            if answer != b"made\n":
                reason = answer.decode(errors="replace").strip()
                raise WgmapError(f"no namespace ({reason}); see the sysctls user.max_*_namespaces")
            yield Path(f"/proc/{child.pid}")
        finally:
            child.kill()


def _pin(namespace: Path, target: Path) -> None:
    """Mount a namespace, so that it outlives its processes."""
    target.touch()
    syscalls.bind(namespace, target)


def _make_directory(path: Path) -> None:
    """Make a directory that all users of a worker may enter. The sandbox hides it from others."""
    path.mkdir(exist_ok=True)
    path.chmod(0o755)


def _delete_directory(path: Path, *mounts: str) -> None:
    """Delete a directory, if it exists, after unmounting some of its entries."""
    if path.exists():
        for name in mounts:
            syscalls.unmount(path / name)
        shutil.rmtree(path)


@contextmanager
def _entered(netns: Path) -> Iterator[None]:
    """Move the calling thread, and the programs that it starts, into a network namespace."""
    with netns.open("rb") as target, in_network(target.fileno()):
        yield
