"""Three tenants with the same addresses on one pair of machines, from the set-up to a deletion.

Each has a phone and a host. ``acme`` and ``evil`` have the exit, and ``acme`` is signed.
So ``basic`` and ``evil`` share a worker. The tests share one lab.
"""

import fcntl
import itertools
import json
import os
import re
import signal
import socket
import struct
import threading
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from support.builders.policies import rule
from support.connections import Outcome, attempt, drain, listening, never_limit_icmp, open_socket
from support.lab import enlarge_cluster, execute, program, running_lab
from support.lanes import drill
from support.signals import kill
from support.waiting import TIME_SCALE, TIMEOUT_S, wait_until
from wgmap.clock import now
from wgmap.errors import WgmapError
from wgmap.net import conntrack
from wgmap.protocol import trust
from wgmap.protocol.shared_gateways import derive_keys
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.host import control_client
from wgmap_agent.shared_gateway.addresses import HARDWARE_ADDRESS, link_of
from wgmap_agent.shared_gateway.firewall.machine_rules import COUNTERS
from wgmap_agent.shared_gateway.placement import DEFAULT_TENANTS_PER_WORKER
from wgmap_agent.shared_gateway.supervisor import neighbours
from wgmap_agent.shared_gateway.supervisor.core import Version
from wgmap_agent.shared_gateway.supervisor.list_copy import JOURNAL_FILE, LIST_FILE, ListCopy
from wgmap_agent.shared_gateway.supervisor.worker_client import NO_ANSWER
from wgmap_agent.shared_gateway.worker.hosted import SPLIT_BRAIN
from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.gateways import PUBLIC_NAME
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.removal import NETNS_ROOT, alive
from wgmap_chaos.lab.shared_gateway import (
    BARE_HOSTS,
    HOST_ADDRESS,
    HOST_NAME,
    Machine,
    SharedGateway,
)
from wgmap_chaos.lab.topology import FLOATING, OVERLAY, PUBLIC

pytestmark = [pytest.mark.netns, pytest.mark.slow]
TENANTS = "acme", "basic", "evil"
HOST = str(HOST_ADDRESS)
WEB = str(PUBLIC[0])
PORT = 7777
SERVICE = f"udp/{PORT}"
CONNECTIONS = 256  # of each tenant
PACKETS_PER_S = 1000  # likewise
HEADER_BYTES = 28  # IPv4 and UDP
NS_GET_OWNER_UID = 0xB704  # ioctl_ns(2)
PAUSE_S = 0.02  # between two exchanges
# A phone's own count. Its handshakes, the types 1 to 3, are free.
WITNESS = f"""table ip witness {{
    counter gateway_in {{}}
    counter gateway_out {{}}
    chain sent {{
        type filter hook postrouting priority 0
        ip daddr {FLOATING} meta l4proto udp @th,64,8 4 counter name gateway_in
    }}
    chain received {{
        type filter hook prerouting priority 0
        ip saddr {FLOATING} meta l4proto udp counter name gateway_out
    }}
}}"""
NO_INITIATIONS = f"""table ip idle {{
    chain sent {{
        type filter hook output priority 0
        ip daddr {FLOATING} meta l4proto udp @th,64,8 1 drop
    }}
}}"""
# It prints the statements that succeed, each tried in a copy of the worker's process.
TRY_AS_WORKER = """
import socket
from wgmap.descriptors import CLONE_NEWNET, pidfd_open, setns
from wgmap_agent.shared_gateway.syscalls import *
for statement in sys.argv[1:]:
    if os.fork() == 0:
        try:
            exec(statement)
            print(statement, flush=True)
        except OSError:
            pass
        os._exit(0)
    assert os.wait()[1] == 0
"""
# Two LANs. The lab's devices are behind 192.168.1.0/24.
EAST = "192.168.88"
WEST = "192.168.178"
SITE_POLICY = (
    rule("in", "*", f"east {EAST}.0/24", SERVICE)
    + rule("out", "west 192.168.0.0/16", "shop", SERVICE)
    + rule("across", f"west {WEST}.0/24", f"east {EAST}.0/24", SERVICE)
    + rule("names", "phone", f"east {EAST}.1/32", "udp/53")
)


class End(NamedTuple):
    """A machine, and the peer through which it is reached."""

    peer: str
    netns: str
    address: str


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedGateway]:
    options = "--servers=1", "--agents=0", f"--hosts={BARE_HOSTS + len(TENANTS)}", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as lab:
        shared = SharedGateway(lab, signed_tenant="acme")
        shared.set_up(connections=CONNECTIONS, packets_per_s=PACKETS_PER_S)
        for tenant in TENANTS:
            shared.add_tenant(
                tenant, "--no-gateway-exit" if tenant == "basic" else "--gateway-exit"
            )
            shared.add_host(tenant)
        wait_until_working(shared, *TENANTS)
        yield shared


def wait_until_working(gateway: SharedGateway, *tenants: str) -> None:
    gateway.wait_until_serving(*tenants)
    for tenant in tenants:
        gateway.wait_for_ping(gateway.phones[tenant], HOST)


def holder(gateway: SharedGateway) -> Machine:
    query = "address", "show", "to", str(FLOATING)
    return next(machine for machine in gateway.machines if machine.namespace.ip(*query))


@contextmanager
def sockets(source: str, target: str, address: str) -> Iterator[tuple[socket.socket, ...]]:
    """Yield a client in one namespace, and its server in another."""
    with (
        open_socket(target, address, "udp") as server,
        open_socket(source, address, "udp") as client,
    ):
        server.bind((address, PORT))
        client.connect((address, PORT))
        client.settimeout(TIMEOUT_S)
        server.settimeout(TIMEOUT_S)
        yield client, server


def exchange(client: socket.socket, server: socket.socket, request: bytes, reply: bytes) -> None:
    """Send one datagram each way. Nothing is repeated, so a loss ends in a timeout."""
    client.send(request)
    received, sender = server.recvfrom(2048)
    assert received == request
    server.sendto(reply, sender)
    assert client.recv(2048) == reply


@contextmanager
def no_loss(gateway: SharedGateway, *tenants: str) -> Iterator[None]:
    """Assert that each phone talks with its own host, without a loss, until after the block."""
    is_over = threading.Event()

    def talk(tenant: str) -> None:
        ends = gateway.phones[tenant].netns, gateway.hosts[tenant].name
        with sockets(*ends, HOST) as (client, server):
            for number in itertools.count():
                is_last = is_over.wait(PAUSE_S)
                sent_at = datetime.now(UTC)
                try:
                    exchange(client, server, f"{tenant} {number}".encode(), tenant.encode())
                except TimeoutError as error:
                    error.add_note(f"{tenant} lost a packet at {sent_at}\n{gateway.describe()}")
                    raise
                if is_last:
                    return

    with ThreadPoolExecutor(len(tenants)) as pool:
        talks = [pool.submit(talk, tenant) for tenant in tenants]
        try:
            yield
        finally:
            is_over.set()
        for finished in talks:
            finished.result()


def use_exit(gateway: SharedGateway, count: int) -> None:
    """Let acme's phone send IP packets of 1,000 bytes to the Internet, with replies of 300."""
    with sockets(gateway.phones["acme"].netns, gateway.internet.netns, WEB) as (client, server):
        for _ in range(count):
            exchange(client, server, bytes(1000 - HEADER_BYTES), bytes(300 - HEADER_BYTES))


def arrives(source: Namespace, target: Namespace, address: object) -> bool:
    with (
        listening(target.name, WEB, SERVICE) as server,
        open_socket(source.name, WEB, "udp") as client,
    ):
        server.settimeout(0.3)  # Only the kernel is on this path.
        client.sendto(b"probe", (str(address), PORT))
        with suppress(TimeoutError):
            return bool(server.recv(2048))
    return False


def has_role(machine: Machine, tenant: str, *, holds: bool) -> bool:
    status = observation.agent_status(machine.socket(tenant)) or {}
    return (status.get("group") or {}).get("holds") is holds


def is_active(machine: Machine, tenant: str) -> bool:
    status = observation.agent_status(machine.socket(tenant)) or {}
    return bool((status.get("gateway") or {}).get("is_active"))


def wait_for_new_agent(machine: Machine, tenant: str, old_thread: int | None) -> None:
    def is_settled() -> bool:
        return bool((observation.agent_status(machine.socket(tenant)) or {}).get("settled"))

    wait_until(lambda: tenant in machine.problems(), machine.describe)
    wait_until(lambda: machine.thread(tenant) not in (None, old_thread), machine.describe)
    wait_until(lambda: is_settled() and is_active(machine, tenant), machine.describe)


def wait_for_new_resolver(machine: Machine, tenant: str, old_pid: int | None) -> None:
    wait_until(lambda: machine.pid(tenant, "resolver") not in (None, old_pid), machine.describe)


def programs_of(machine: Machine, tenant: str) -> dict[int, str]:
    """Return the names of a tenant's dnsmasq and wireguard-go processes, by process ID."""
    names = {}
    for pid in machine.namespace_of(tenant).pids():
        with suppress(psutil.NoSuchProcess):
            names[pid] = psutil.Process(pid).name()
    return {pid: name for pid, name in names.items() if name in ("dnsmasq", "wireguard-go")}


def restart_agent(machine: Machine, tenant: str) -> None:
    """Stop a tenant's agent, so that its worker starts it again."""
    with suppress(WgmapError):  # It hangs up without an answer.
        control_client.request(machine.socket(tenant), {"op": "stop"})


def succeeding(machine: Machine, program: str, commands: list[str]) -> list[str]:
    """Return those commands that succeed with the rights of one of evil's programs."""
    script = 'for command; do $command > /dev/null && echo "$command"; done'
    done = execute(*machine.as_program("evil", program, "sh", "-c", script, "sh", *commands))
    return done.stdout.splitlines()


def page_faults_of_ended_children(pid: int) -> int:
    """Return ``cminflt`` of proc_pid_stat(5), which grows with each program that a process runs."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[8])


def fail_over_without_programs(gateway: SharedGateway, tenant: str) -> None:
    """Move the address; assert that no supervisor and no worker of a tenant runs a program."""
    former = holder(gateway)
    successor = gateway.standby()
    parents: list[psutil.Process] = []
    for machine in gateway.machines:
        assert machine.supervisor is not None
        parents += psutil.Process(machine.supervisor.pid), psutil.Process(machine.pid(tenant))

    def read_member(machine: Machine) -> tuple[bool, int, list[str]]:
        """Return whether a member is settled, its number of devices, and its base chains."""
        status = observation.agent_status(machine.socket(tenant)) or {}
        chains = machine.namespace_of(tenant).run("nft", "list chains").splitlines()
        hooks = sorted(line for line in chains if " hook " in line)
        return status.get("settled", False), (status.get("gateway") or {}).get("known", 0), hooks

    def is_idle() -> bool:
        """Return whether the standby has caught up, and no nft or ip is under way."""
        first, second = map(read_member, gateway.machines)
        with suppress(psutil.NoSuchProcess):
            names = {child.name() for parent in parents for child in parent.children()}
            return first == second and all(first) and names.isdisjoint({"nft", "ip", "timeout"})
        return False

    wait_until(is_idle, gateway.describe)
    before = [page_faults_of_ended_children(parent.pid) for parent in parents]
    assert all(before)  # Each has run programs to set the tenant up.
    gateway.move_address(successor)
    wait_until(lambda: gateway.holders("ms1")[tenant] == successor.seat, gateway.describe)
    wait_until(lambda: is_active(successor, tenant) and not is_active(former, tenant), "the roles")
    status_of_successor = partial(observation.agent_status, successor.socket(tenant))
    wait_until(lambda: (status_of_successor() or {})["gateway"]["connected"], "a device's session")
    wait_until(is_idle, gateway.describe)
    assert [page_faults_of_ended_children(parent.pid) for parent in parents] == before


def show_tenants(machine: Machine) -> tuple[int, str]:
    done = execute(program("wgmap-agent"), "tenants", "--check", f"--dir={machine.directory}")
    return done.returncode, done.stdout


def usage(gateway: SharedGateway) -> Counter[str]:
    """Return acme's totals at the server, without those that agents raise on their own."""
    rows = observation.admin_get(gateway.lab.file.servers[0].admin_socket, "/v1/usage")
    row = next(row for row in rows or () if row["tenant"] == "acme")
    names = (name for name in COUNTERS if not name.startswith(("other", "host")))
    return Counter({name: row[name] for name in names})


def read_counters(namespace: Namespace) -> dict[str, int]:
    listed = json.loads(namespace.run("nft", "--json", "list", "counters"))["nftables"]
    return {each["counter"]["name"]: each["counter"]["bytes"] for each in listed[1:]}


@pytest.mark.guarantee
def test_each_phone_reaches_its_own_host_and_resolves_names(gateway: SharedGateway) -> None:
    assert len({phone.addresses for phone in gateway.phones.values()}) == 1
    with no_loss(gateway, *TENANTS):
        for phone in gateway.phones.values():
            assert phone.run("getent", "ahostsv4", HOST_NAME).split()[0] == HOST
            assert phone.run("getent", "ahostsv4", PUBLIC_NAME).split()[0] == WEB


def test_a_phone_is_locked_and_unlocked_beside_a_neighbour_with_its_address(
    gateway: SharedGateway,
) -> None:
    phone = gateway.phones["basic"]
    wgmap = partial(gateway.lab.wgmap, "--json")
    target = phone.name, "--tenant=basic"
    with no_loss(gateway, "acme"):
        member = json.loads(wgmap("peer", "list", "--tenant=basic", "--kind=host"))[0]
        assert member["version"], member
        wgmap("peer", "set", *target, "--owner=ada")
        wait_until(lambda: phone.ping(HOST, 1.0) is None, "it is locked")
        assert phone.run("getent", "ahostsv4", PUBLIC_NAME).split()[0] == WEB
        assert not phone.run("getent", "ahostsv4", HOST_NAME, check=False)
        wgmap("device", "unlock", *target, f"--for={round(5 * TIME_SCALE)}s")
        gateway.wait_for_ping(phone, HOST)
        wait_until(lambda: phone.ping(HOST, 1.0) is None, "it runs out")
        wgmap("peer", "set", *target, "--no-owner")
        gateway.wait_for_ping(phone, HOST)


@pytest.mark.guarantee
def test_a_failover_runs_no_program_and_leaves_the_standby_silent_and_uncounted(
    gateway: SharedGateway,
) -> None:
    former = holder(gateway)
    phone = gateway.phones["basic"]
    inside = former.namespace_of("basic")

    def counted() -> dict[str, int]:
        counters = read_counters(former.namespace)
        return {name: value for name, value in counters.items() if name.startswith("gateway")}

    def sent_to_devices() -> int:
        listed = inside.ip("-json", "-stats", "link", "show", "wgm-gateway")
        return int(json.loads(listed)[0]["stats64"]["tx"]["packets"])

    fail_over_without_programs(gateway, "basic")
    counted_before = counted()
    sent_before = sent_to_devices()
    with listening(phone.netns, str(phone.addresses[0]), SERVICE) as receiver:
        # The standby routes this to the phone, and the phone still knows their former session.
        with open_socket(inside.name, HOST, "udp") as client:
            client.sendto(b"from the standby", (str(phone.addresses[0]), PORT))
        wait_until(lambda: sent_to_devices() > sent_before, "the standby's WireGuard has it")
        wait_until_working(gateway, *TENANTS)
        assert not drain(receiver)
    assert counted() == counted_before


def test_a_wrong_key_and_the_other_seat_are_refused(gateway: SharedGateway) -> None:
    second = gateway.machines[1]
    files = second.config, second.config.with_suffix(".key")
    before = [file.read_text() for file in files]
    with pytest.raises(LabError, match="this is not the key of edge"):
        gateway.enable(second, 2, PrivateKey.generate())
    with pytest.raises(LabError, match="token is for another gateway or seat"):
        gateway.enable(second, 1, gateway.key)
    assert [file.read_text() for file in files] == before


@pytest.mark.guarantee
def test_bytes_are_counted_exactly_and_once(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    phone = Namespace(gateway.phones["acme"].netns)
    phone.run("nft", "-f", "-", text=WITNESS)
    # The standby may still have bytes from its time as the holder. It reports them when it stops.
    standby = gateway.standby()
    standby.stop()
    standby.start()

    def read_both() -> tuple[Counter[str], Counter[str]] | None:
        """Return the totals and the phone's count, unless a keepalive came between the two."""
        witnessed = read_counters(phone)
        machine.stop()
        totals = usage(gateway)
        is_quiet = read_counters(phone) == witnessed
        machine.start()
        return (totals, Counter(witnessed)) if is_quiet else None

    totals_before, witnessed_before = wait_until(read_both)
    with no_loss(gateway, "basic", "evil"):
        use_exit(gateway, 60)
        machine.stop(signal.SIGKILL)
        use_exit(gateway, 40)
        machine.start()
    totals, witnessed = wait_until(read_both)
    at_phone = witnessed - witnessed_before
    assert at_phone["gateway_in"] > 100_000
    assert totals - totals_before == at_phone + Counter(exit_out=100_000, exit_in=30_000)


@pytest.mark.guarantee
def test_root_in_a_tenants_namespace_reaches_only_the_tenants_exit(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    evil = machine.namespace_of("evil")
    internet = Namespace(gateway.internet.netns)
    assert arrives(evil, internet, WEB)
    assert not arrives(machine.namespace_of("basic"), internet, WEB)
    assert not arrives(evil, internet, gateway.internet.underlay[0].ip)
    assert not arrives(evil, machine.namespace, machine.host.underlay[0].ip)
    assert not arrives(evil, machine.namespace, link_of(machine.slot("evil")).machine_address)
    neighbour = link_of(machine.slot("acme")).tenant_address
    assert not arrives(evil, machine.namespace_of("acme"), neighbour)


@pytest.mark.guarantee
def test_a_signed_tenant_is_alone_in_its_worker(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    assert machine.pid("basic") == machine.pid("evil") != machine.pid("acme")
    shared, alone = (
        {line.split()[4] for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines()}
        for pid in (machine.pid("evil"), machine.pid("acme"))
    )
    networks = {tenant: f"/run/worker/{machine.slot(tenant)}/netns" for tenant in TENANTS}
    # A worker keeps no other worker's mounts, not even hidden ones.
    assert not any(path.startswith(str(machine.directory)) for path in shared | alone)
    assert [tenant for tenant in TENANTS if networks[tenant] in alone] == ["acme"]
    assert [tenant for tenant in TENANTS if networks[tenant] in shared] == ["basic", "evil"]


@pytest.mark.guarantee
def test_code_in_a_worker_reaches_no_other_worker_and_not_the_machine(
    gateway: SharedGateway,
) -> None:
    machine = holder(gateway)
    other = machine.pid("acme")
    assert machine.supervisor is not None
    foreign = machine.directory / str(machine.slot("acme"))
    key_file = machine.config.with_suffix(".key")
    allowed = [
        f"confinement.enter_agent({machine.slot('basic')}); open('/run/tenant/gateway.key')",
        f"os.kill({machine.pid('basic', 'resolver')}, 0)",
        "assert [name for _, name in socket.if_nameindex()] == ['lo']",
    ]
    forbidden = [
        f"open('{key_file}')",
        f"open('{foreign}/gateway.key')",
        f"open('{foreign.resolve()}/gateway.key')",
        f"os.listdir('/run/worker/../{foreign.resolve().parent.name}')",
        f"os.listdir('/run/worker/{foreign.name}')",
        f"open('{NETNS_ROOT / machine.namespace_of('acme').name}')",
        f"open('/proc/{other}/mem')",
        f"os.listdir('/proc/{other}/root')",
        f"open('/proc/{other}/ns/user')",
        f"open('/proc/{machine.pid('acme', 'resolver')}/ns/net')",
        f"os.kill({other}, 0)",
        f"os.kill({machine.pid('acme', 'resolver')}, 0)",
        f"os.kill({machine.supervisor.pid}, 0)",
        f"setns(pidfd_open({other}), CLONE_NEWNET)",
        f"setns(pidfd_open({machine.supervisor.pid}), CLONE_NEWNET)",
        f"os.setuid({2 * DEFAULT_TENANTS_PER_WORKER + 1})",  # the first user beyond the worker's
        "open('/run/worker/orders.json', 'a')",
        "os.unlink('/run/worker/socket')",
        f"open('/run/worker/{machine.slot('evil')}/version', 'a')",
        "open('/proc/sys/user/max_user_namespaces', 'wb', 0).write(b'1')",
        "unshare(CLONE_NEWUSER)",
        "unshare(CLONE_NEWNET | CLONE_NEWNS)",
        "socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)",  # It has no rights in this network.
        "mount_tmpfs(Path('/run/tenant'), '')",
        "unmount(Path('/run'))",
        "set_read_only(Path('/run/worker'), False)",
        "os.chroot('/run')",
        "os.listdir('/sys/class')",
        "open('/tmp/planted', 'x')",
    ]
    done = execute(*machine.as_worker("evil", TRY_AS_WORKER, *allowed, *forbidden))
    assert done.stdout.splitlines() == allowed, done.stderr
    assert done.returncode == 0, done.stderr


@pytest.mark.guarantee
def test_a_tenants_programs_have_only_its_own_files_and_processes(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    # These are the rights of wireguard-go. The tenant basic is in the same worker.
    allowed = [
        "cat /run/tenant/gateway.key",
        "touch /run/tenant/state/file",
        f"kill -0 {machine.thread('evil')}",
        "nft list tables",
    ]
    forbidden = [
        f"cat {machine.config.with_suffix('.key')}",
        f"head -c0 /proc/{machine.thread('evil')}/mem",
        "test -e /run/worker/orders.json",
        "unshare --user true",
        "unshare --net true",
        "umount --lazy /run",
        "test -e /sys/class/net",
        "test -w /tmp",
        "test -w /run/tenant/agent.toml",
        "fallocate --length 20M /run/tenant/state/file",
    ]
    for tenant in ("acme", "basic"):
        forbidden.append(f"cat {machine.directory}/{machine.slot(tenant)}/gateway.key")
        for neighbour in (machine.thread(tenant), *programs_of(machine, tenant)):
            forbidden += [
                f"cat /proc/{neighbour}/root/run/tenant/gateway.key",
                f"kill -0 {neighbour}",
                f"nsenter --net --target {neighbour} true",
            ]
    assert succeeding(machine, "agent", [*allowed, *forbidden]) == allowed


@pytest.mark.guarantee
def test_dnsmasq_has_a_user_of_its_own_and_sees_no_key(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    resolver = machine.pid("evil", "resolver")
    allowed = ["cat /run/tenant/dnsmasq.conf", f"kill -0 {resolver}"]
    forbidden = [
        "cat /run/tenant/gateway.key",
        "cat /run/tenant/control.key",
        "ls /run/tenant/state",
        "nft list tables",
        f"kill -0 {machine.pid('evil')}",
        f"kill -0 {machine.thread('evil')}",
        f"kill -0 {machine.pid('basic', 'resolver')}",
    ]
    assert succeeding(machine, "resolver", [*allowed, *forbidden]) == allowed


@pytest.mark.guarantee
def test_the_kernel_charges_a_namespace_to_its_workers_user(gateway: SharedGateway) -> None:
    worker = psutil.Process(holder(gateway).pid("evil"))
    with Path(f"/proc/{worker.pid}/ns/user").open("rb") as namespace:
        (owner,) = struct.unpack("I", fcntl.ioctl(namespace, NS_GET_OWNER_UID, bytes(4)))
    assert owner == worker.uids().real != 0


@pytest.mark.guarantee
def test_a_flood_is_limited_to_its_tenants_rate(gateway: SharedGateway) -> None:
    evil = holder(gateway).namespace_of("evil")
    with (
        no_loss(gateway, "acme", "basic"),
        listening(gateway.internet.netns, WEB, "udp/9") as server,
        open_socket(evil.name, WEB, "udp") as client,
    ):
        started_at = now()
        arrived = 0
        for _ in range(10):
            for _ in range(2 * PACKETS_PER_S):
                client.sendto(b"x", (WEB, 9))
                arrived += len(drain(server))
            use_exit(gateway, 1)
        assert 0 < arrived <= PACKETS_PER_S * (now() - started_at + 2)


def test_a_tenant_that_exhausts_its_conntrack_quota_causes_no_loss_for_other_tenants(
    gateway: SharedGateway,
) -> None:
    evil = holder(gateway).namespace_of("evil")
    with no_loss(gateway, "acme", "basic"):
        with ExitStack() as stack:
            server = stack.enter_context(listening(gateway.internet.netns, WEB, SERVICE))
            arrived = 0
            for _ in range(3 * CONNECTIONS):
                stack.enter_context(open_socket(evil.name, WEB, "udp")).sendto(b"x", (WEB, PORT))
                arrived += len(drain(server))
                time.sleep(1 / PACKETS_PER_S)  # The limit on packets must not be the cause.
        assert 0 < arrived < 2 * CONNECTIONS
        use_exit(gateway, 1)
    # Conntrack keeps these entries for 30 s, and the next tests would meet the used-up quota.
    for namespace in evil, holder(gateway).namespace:
        with namespace.entered():
            conntrack.flush()


@pytest.mark.drill
def test_the_machine_shows_the_notes_of_a_tenants_agent_and_stays_healthy(
    gateway: SharedGateway,
) -> None:
    machine = holder(gateway)
    phone = gateway.phones["evil"]
    private = "10.99.0.1"
    note = f"packets from {phone.addresses[0]} to {private} are dropped"
    with open_socket(phone.netns, private, "udp") as client:
        client.sendto(b"x", (private, PORT))
    wait_until(lambda: note in show_tenants(machine)[1], machine.describe)
    code, output = show_tenants(machine)
    assert code == 0
    assert note in output.partition("Notes on evil:")[2]
    assert "IPv6" not in output


@pytest.mark.drill
def test_an_upgrade_and_a_crashed_resolver_lose_no_packet(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    threads = {tenant: machine.thread(tenant) for tenant in TENANTS}
    directory = machine.directory / str(machine.slot("acme"))
    version, orders = directory / "version", directory / "../orders.json"
    resolver = machine.pid("basic", "resolver")
    with no_loss(gateway, *TENANTS):
        kill(resolver)
        wait_for_new_resolver(machine, "basic", resolver)
        machine.stop()
        installed = Version(*version.read_text().split(" "))
        version.write_text(" ".join(installed._replace(basis="former-release")))
        orders.write_text(json.dumps(json.loads(orders.read_text()) | {"release": "former"}))
        machine.start()
        wait_for_new_agent(machine, "acme", threads["acme"])
    assert machine.thread("basic") == threads["basic"]


@pytest.mark.guarantee
def test_a_killed_worker_loses_no_packet_and_no_name(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    tenants = "basic", "evil"
    gateway.wait_until_serving(*TENANTS)
    threads = {tenant: machine.thread(tenant) for tenant in TENANTS}
    worker = machine.pid("evil")
    programs = [programs_of(machine, tenant) for tenant in tenants]
    with no_loss(gateway, *TENANTS):
        machine.stop()  # In a lab, only the supervisor starts the next worker.
        kill(worker)
        for tenant in tenants:
            assert gateway.phones[tenant].run("getent", "ahostsv4", PUBLIC_NAME).split()[0] == WEB
        machine.start()
        for tenant in tenants:
            wait_for_new_agent(machine, tenant, threads[tenant])
        gateway.wait_until_serving(*TENANTS)
    assert [programs_of(machine, tenant) for tenant in tenants] == programs
    assert machine.thread("acme") == threads["acme"]


@pytest.mark.guarantee
def test_an_exception_in_one_tenant_spares_its_neighbour(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    threads = {tenant: machine.thread(tenant) for tenant in TENANTS}
    config = machine.directory / str(machine.slot("evil")) / "agent.toml"
    text = config.read_text()
    with no_loss(gateway, *TENANTS):
        config.write_text("[")
        restart_agent(machine, "evil")
        wait_until(lambda: "agent.toml" in machine.problems()["evil"], machine.describe)
        assert machine.is_registered("basic")
        config.write_text(text)
        wait_for_new_agent(machine, "evil", threads["evil"])
    assert machine.thread("basic") == threads["basic"]


@pytest.mark.drill
@pytest.mark.guarantee
def test_a_frozen_tenant_is_named_and_repaired_and_spares_its_neighbour(
    gateway: SharedGateway,
) -> None:
    reason = "its agent does not answer"
    with no_loss(gateway, "acme", "basic"):
        for machine in gateway.machines:
            # The next thread waits in the kernel for a writer, where nothing can interrupt it.
            config = machine.directory / str(machine.slot("evil")) / "agent.toml"
            config.unlink()
            os.mkfifo(config, 0o644)
            restart_agent(machine, "evil")
        wait_until(lambda: holder(gateway).problems()["evil"] == reason, gateway.describe)
        phone = gateway.phones["basic"]
        assert phone.run("getent", "ahostsv4", HOST_NAME).split()[0] == HOST
        code, text = show_tenants(holder(gateway))
        assert code == 1
        assert reason in text

        def is_named_by_server() -> bool:
            lines = gateway.lab.wgmap("status", check=False).splitlines()
            return any("evil" in line and reason in line for line in lines)

        wait_until(is_named_by_server, lambda: gateway.lab.wgmap("status", check=False))
        assert "no active machine" not in gateway.lab.wgmap("status")
        for machine in gateway.machines:
            machine.namespace_of("evil").ip("link", "delete", "eth0")
        reconnect(gateway, "evil")


@pytest.mark.drill
def test_a_frozen_worker_is_named_and_loses_no_packet(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    gateway.wait_until_serving(*TENANTS)
    worker = psutil.Process(machine.pid("evil"))
    expected = {"acme": "", "basic": NO_ANSWER.problem, "evil": NO_ANSWER.problem}
    with no_loss(gateway, *TENANTS):
        worker.suspend()
        wait_until(lambda: machine.problems() == expected, machine.describe)
        worker.resume()
        gateway.wait_until_serving(*TENANTS)


def reconnect(gateway: SharedGateway, tenant: str) -> None:
    """Restart a phone whose session is gone. By itself, it would notice that after 15 s."""
    gateway.phones[tenant].down()
    gateway.wait_until_serving(tenant)
    gateway.phones[tenant].up()
    gateway.wait_for_ping(gateway.phones[tenant], HOST)


@pytest.mark.parametrize("part", ["link", *drill("namespace", "directory")])
def test_a_slot_that_has_lost_a_part_is_made_anew(gateway: SharedGateway, part: str) -> None:
    standby = gateway.standby()
    gateway.wait_until_serving(*TENANTS)
    slot = standby.slot("evil")
    resolver = standby.pid("evil", "resolver")
    neighbour = standby.thread("basic")
    if part == "link":
        standby.namespace.ip("link", "delete", link_of(slot).name)
    elif part == "namespace":
        shell.run(["ip", "netns", "delete", standby.namespace_of("evil").name])
    else:
        (standby.directory / str(slot)).unlink()
    wait_for_new_resolver(standby, "evil", resolver)
    wait_until(lambda: standby.is_registered("evil"), standby.describe)
    assert standby.thread("basic") == neighbour


def test_a_flushed_table_is_written_anew(gateway: SharedGateway) -> None:
    standby = gateway.standby()
    count = len(read_counters(standby.namespace))
    standby.namespace.run("nft", "flush ruleset")
    wait_until(lambda: len(read_counters(standby.namespace)) == count > 0, standby.describe)


@pytest.mark.drill
def test_a_new_number_of_tenants_per_worker_moves_the_unsigned_tenants(
    gateway: SharedGateway,
) -> None:
    standby = gateway.standby()
    settings = standby.config.read_text()
    signed = standby.thread("acme")

    def serve_with(text: str, workers: list[str]) -> None:
        def has_workers() -> bool:
            status = standby.status()
            assert status is not None
            return status.is_healthy and [each.worker for each in status.tenants] == workers

        standby.stop()
        standby.config.write_text(text)
        standby.start()
        wait_until(has_workers, standby.describe)

    serve_with(f"tenants_per_worker = 2\n{settings}", ["0", "0-1", "2-3"])
    serve_with(f"tenants_per_worker = 25\n{settings}", ["0", "0-24", "0-24"])
    serve_with(settings, ["0", "0-24", "0-24"])
    assert standby.thread("acme") == signed
    assert re.search(r"evil +2 +0-24 +served", show_tenants(standby)[1])


@pytest.mark.drill
def test_a_namespace_with_too_many_neighbours_is_replaced(gateway: SharedGateway) -> None:
    standby = next(machine for machine in gateway.machines if machine is not holder(gateway))
    gateway.wait_until_serving(*TENANTS)
    threads = {tenant: standby.thread(tenant) for tenant in TENANTS}
    evil = standby.namespace_of("evil")
    # Permanent entries take no space from the other namespaces of the machine that runs this test.
    lines = (
        f"neighbour add {HOST_ADDRESS + number} lladdr {HARDWARE_ADDRESS} dev eth0 nud permanent"
        for number in range(8 * neighbours.SHARE)
    )
    evil.run("ip", "-batch", "-", text="\n".join(lines), check=False)  # The link may go meanwhile.
    wait_until(lambda: standby.thread("evil") not in (None, threads["evil"]), standby.describe)
    gateway.wait_until_serving(*TENANTS)
    assert len(evil.ip("neighbour", "show").splitlines()) == 1
    assert [tenant for tenant in TENANTS if standby.thread(tenant) != threads[tenant]] == ["evil"]


def renew(gateway: SharedGateway) -> None:
    """Renew acme's certificates, and wait until its three agents have registered with theirs."""

    def is_in_use(name: str) -> bool:
        view = json.loads(gateway.lab.wgmap("peer", "show", name, "--tenant=acme", "--json"))
        return trust.certificate_in(b64decode(view["proof"] or "")) == b64decode(
            view["certificate"]
        )

    gateway.wgmap("acme", "trust", "renew")
    names = HOST_NAME, "shared-gateway-1", "shared-gateway-2"
    wait_until(lambda: all(map(is_in_use, names)), gateway.describe)


@pytest.mark.drill
def test_renewals_restart_nothing_and_lose_no_packet(gateway: SharedGateway) -> None:
    threads = [machine.thread("acme") for machine in gateway.machines]
    with no_loss(gateway, "acme"):
        renew(gateway)
        renew(gateway)
    assert [machine.thread("acme") for machine in gateway.machines] == threads


@pytest.mark.guarantee
def test_a_tenant_that_is_listed_as_unsigned_keeps_no_trusted_key(gateway: SharedGateway) -> None:
    standby = next(machine for machine in gateway.machines if machine is not holder(gateway))
    slot = standby.directory / str(standby.slot("acme"))

    def read_keys() -> set[str]:
        return {(slot / name).read_text() for name in ("gateway.key", "state/data.key")}

    trusted = read_keys()
    agent = standby.thread("acme")
    standby.stop()
    ListCopy(standby.directory).save()  # This merges the journal.
    listed = json.loads((standby.directory / LIST_FILE).read_text())
    entry = next(each for each in listed["tenants"] if each["name"] == "acme")
    del entry["signer"]
    entry["gateway_key"] = str(
        derive_keys(gateway.key, PublicKey.parse(entry["salt"])).gateway.public
    )
    (standby.directory / LIST_FILE).write_text(json.dumps(listed))
    token_file = standby.config.with_suffix(".token")
    token = token_file.read_text()
    token_file.write_text("invalid")  # The true list must not replace the false one.
    try:
        standby.start()
        wait_until(lambda: "acme" in standby.problems(), standby.describe)
        wait_until(lambda: standby.thread("acme") not in (None, agent), standby.describe)
        wait_until((slot / "state/data.key").exists, standby.describe)
        assert read_keys().isdisjoint(trusted)
    finally:
        standby.stop()
        token_file.write_text(token)
        standby.start()
    wait_until((slot / "trust.key").exists, standby.describe)
    gateway.wait_until_serving(*TENANTS)


@pytest.mark.drill
@pytest.mark.guarantee
def test_a_wiped_standby_takes_over_and_usage_accounting_continues(gateway: SharedGateway) -> None:
    old = holder(gateway)
    new = next(machine for machine in gateway.machines if machine is not old)
    with no_loss(gateway, "acme", "basic"):
        new.wipe()
        new.start()
        old.stop()
        before = usage(gateway)
        old.start()
        gateway.wait_until_serving(*TENANTS)
    use_exit(gateway, 3)
    gateway.move_address(new)
    wait_until_working(gateway, *TENANTS)
    use_exit(gateway, 4)
    for machine in gateway.machines:
        machine.stop()
        machine.start()
    added = usage(gateway) - before
    assert (added["exit_out"], added["exit_in"]) == (7000, 2100)
    wait_until(lambda: has_role(old, "acme", holds=False), old.describe)


@pytest.mark.drill
def test_a_floating_address_on_both_machines_is_reported(gateway: SharedGateway) -> None:
    def cluster_status() -> str:
        return gateway.lab.wgmap("status", check=False)

    first = holder(gateway)
    second = next(machine for machine in gateway.machines if machine is not first)
    second.namespace.ip("address", "add", f"{FLOATING}/32", "dev", second.host.port.host)
    try:
        wait_until(
            lambda: all(each.problems()["acme"] == SPLIT_BRAIN for each in gateway.machines),
            gateway.describe,
        )
        wait_until(lambda: SPLIT_BRAIN in cluster_status(), cluster_status)
    finally:
        gateway.move_address(first)
    wait_until_working(gateway, *TENANTS)


def test_a_floating_address_on_neither_machine_is_an_outage(gateway: SharedGateway) -> None:
    def has_outage() -> bool:
        return any("no active machine" in each["what"] for each in gateway.lab.status()["problems"])

    first = holder(gateway)
    first.namespace.ip("address", "flush", "to", str(FLOATING))
    try:
        wait_until(has_outage, gateway.describe)
    finally:
        gateway.move_address(first)
    wait_until(lambda: not has_outage(), gateway.describe)
    wait_until_working(gateway, *TENANTS)


def assert_roles_follow_address(gateway: SharedGateway, machine: Machine) -> None:
    """Move the address away while the holder's supervisor is down, and back while a worker is."""

    def wait_for_roles(active: Machine) -> None:
        for each, tenant in itertools.product(gateway.machines, TENANTS):
            wait_until(partial(has_role, each, tenant, holds=each is active), gateway.describe)

    other = gateway.standby()
    machine.stop()
    gateway.move_address(other)
    machine.start()
    wait_for_roles(other)
    kill(machine.pid("evil"))
    gateway.move_address(machine)
    wait_for_roles(machine)


@pytest.mark.guarantee
def test_without_map_servers_no_tenant_is_removed_and_roles_follow(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    server = str(gateway.lab.file.servers[0].underlay)
    threads = [machine.thread(tenant) for tenant in TENANTS]
    worker = machine.pid("acme")
    version = machine.directory / str(max(map(machine.slot, TENANTS))) / "version"
    current = version.read_text()
    with no_loss(gateway, *TENANTS):
        kill(*gateway.lab.pids("ms1"))
        machine.stop()
        version.write_text(" ".join(Version(*current.split(" "))._replace(basis="former")))
        kill(worker)
        machine.start()
        # This repair shows that the new supervisor has compared all slots with its list.
        wait_until(lambda: version.read_text() == current, machine.describe)
        wait_until(lambda: "acme" in machine.problems(), machine.describe)
        wait_until(lambda: machine.thread("acme") not in (None, threads[0]), machine.describe)
        wait_until(lambda: is_active(machine, "acme"), machine.describe)
        wait_until(lambda: server in show_tenants(machine)[1], machine.describe)
    assert [machine.thread(tenant) for tenant in TENANTS[1:]] == threads[1:]
    assert_roles_follow_address(gateway, machine)
    gateway.lab.start_servers()
    wait_until(lambda: show_tenants(machine)[0] == 0, machine.describe)


@contextmanager
def leaves_nothing(gateway: SharedGateway, tenant: str) -> Iterator[None]:
    """Assert that the block ends a tenant's session, and removes all of it from both machines."""
    link = link_of(holder(gateway).slot(tenant))
    namespaces = [machine.namespace_of(tenant) for machine in gateway.machines]
    directories = [machine.directory / str(machine.slot(tenant)) for machine in gateway.machines]
    tenant_id = (directories[0] / "version").read_text().split()[0]
    pids = [pid for namespace in namespaces for pid in namespace.pids()]
    assert f"/{tenant_id}/" in holder(gateway).namespace.run("nft", "list", "ruleset")
    yield
    wait_until(lambda: not any(path.exists() for path in directories), gateway.describe)
    wait_until(lambda: not any(map(alive, pids)), f"the end of {pids}")
    assert not any((NETNS_ROOT / namespace.name).exists() for namespace in namespaces)
    for machine in gateway.machines:
        assert link.name not in machine.namespace.ip("link", "show")
        assert f"/{tenant_id}/" not in machine.namespace.run("nft", "list", "ruleset")
    assert gateway.phones[tenant].ping(HOST, wait_s=0.5) is None


@contextmanager
def branch(gateway: SharedGateway, lan: str, tag: str) -> Iterator[End]:
    """Add a stock router of ``acme`` with the LAN ``lan``.0/24, and yield a machine there."""
    device = gateway.add_device("acme", f"--route={lan}.0/24", f"--tag={tag}")
    router = Namespace(device.netns)
    machine = Namespace(f"{device.netns}-lan")
    shell.run(["ip", "netns", "add", machine.name])
    try:
        router.ip("link", "add", "lan", "up", "type", "veth", "peer", "eth0", "netns", machine.name)
        router.ip("address", "add", f"{lan}.1/24", "dev", "lan")
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        machine.ip("link", "set", "eth0", "up")
        machine.ip("address", "add", f"{lan}.9/24", "dev", "eth0")
        machine.ip("route", "add", "default", "via", f"{lan}.1")
        yield End(device.name, machine.name, f"{lan}.9")
    finally:
        shell.run(["ip", "netns", "delete", machine.name])


def wait_for_outcome(wanted: Outcome, client: End, server: End, service: str) -> None:
    def has_outcome() -> bool:
        return attempt(client.netns, server.netns, server.address, service) is wanted

    wait_until(has_outcome, f"{service} from {client.peer} to {server.address} is {wanted}")


@pytest.mark.guarantee
def test_two_stock_routers_keep_their_lans(gateway: SharedGateway, tmp_path: Path) -> None:
    def wgmap(*arguments: str) -> str:
        return gateway.wgmap("acme", *arguments)

    overlay = [f"--overlay={each}" for each in (OVERLAY[0], f"{EAST}.0/24", f"{WEST}.0/24")]
    wgmap("tenant", "set", "acme", *overlay)
    wgmap("trust", "init", *overlay)
    wgmap("trust", "renew")
    device = gateway.phones["acme"]
    phone = End(device.name, device.netns, str(device.addresses[0]))
    host = End(HOST_NAME, gateway.hosts["acme"].name, HOST)
    with branch(gateway, EAST, "east") as east, branch(gateway, WEST, "west") as west:
        # The new overlay has replaced the tenant's agents, and with them the idle phone's session.
        for lan in (east, west):
            wait_for_ping(lan, host)
        reconnect(gateway, "acme")
        for client, server in itertools.permutations((host, phone, east, west), 2):
            wait_for_ping(client, server)
        with sockets(east.netns, host.netns, HOST) as (sender, receiver):
            sender.send(b"without NAT")
            assert receiver.recvfrom(100)[1][0] == east.address

        policy = tmp_path / "policy.toml"
        policy.write_text(SITE_POLICY)
        wgmap("peer", "set", host.peer, "--tag=shop")
        wgmap("peer", "set", phone.peer, "--tag=phone")
        wgmap("policy", "apply", str(policy), "--tenant=acme", "--yes")
        router = End(east.peer, east.netns.removesuffix("-lan"), f"{EAST}.1")
        for is_after_failover in (False, True):
            if is_after_failover:
                fail_over_without_programs(gateway, "acme")
            never_limit_icmp(holder(gateway).namespace_of("acme").name)
            wait_for_outcome(Outcome.PROHIBITED, east, west, SERVICE)
            wait_for_outcome(Outcome.PROHIBITED, phone, west, SERVICE)
            for client, server in ((host, east), (phone, east), (west, east), (west, host)):
                wait_for_outcome(Outcome.ARRIVED, client, server, SERVICE)
            # DNS at a pool's first address is exempt from the rules, and the gateway takes it.
            wait_for_outcome(Outcome.ARRIVED, phone, router, "udp/53")
            wait_for_outcome(Outcome.PROHIBITED, west, router, "udp/53")

        wgmap("policy", "remove", "--tenant=acme", "--yes")
        wgmap("peer", "revoke", west.peer, "--yes")
        inside = holder(gateway).namespace_of("acme")
        wait_until(lambda: WEST not in inside.ip("route", "show", "dev", "wgm-gateway"), "no route")
        wait_for_ping(east, host)
        assert not answers_ping(west, host)

        # A new gateway must call the router, because that starts no handshake any more.
        Namespace(router.netns).run("nft", NO_INITIATIONS)
        replace_namespaces(gateway, "acme")
        wait_for_ping(host, east)
        reconnect(gateway, "acme")
    wait_until_working(gateway, *TENANTS)


def replace_namespaces(gateway: SharedGateway, tenant: str) -> None:
    """Let both machines lose a tenant's state at the same time, as in a power failure."""
    active = holder(gateway)
    old_thread = active.thread(tenant)
    link = link_of(active.slot(tenant))
    for machine in gateway.machines:
        machine.stop()
        machine.namespace.ip("link", "delete", link.name)
    for machine in gateway.machines:
        machine.start()
    wait_for_new_agent(active, tenant, old_thread)


def answers_ping(client: End, server: End) -> bool:
    output = Namespace(client.netns).run("ping", "-nc1", "-W1", server.address, check=False)
    return " 1 received" in output


def wait_for_ping(client: End, server: End) -> None:
    wait_until(lambda: answers_ping(client, server), f"{client.peer} reaches {server.address}")


def test_suspension_and_deletion_leave_nothing_behind(gateway: SharedGateway) -> None:
    with no_loss(gateway, "acme"):
        with leaves_nothing(gateway, "basic"):
            gateway.lab.wgmap("tenant", "suspend", "basic")
        gateway.lab.wgmap("tenant", "resume", "basic")
        with leaves_nothing(gateway, "evil"):
            gateway.lab.wgmap("tenant", "delete", "evil", "--with-peers")
        reconnect(gateway, "basic")


@pytest.mark.drill
@pytest.mark.guarantee
def test_in_a_large_cluster_no_byte_is_lost_at_a_stop_or_a_deletion(gateway: SharedGateway) -> None:
    machine = holder(gateway)
    wait_until_working(gateway, "acme")
    enlarge_cluster(gateway.lab)
    saved = machine.directory / LIST_FILE, machine.directory / JOURNAL_FILE
    wait_until(lambda: any("is_large" in each.read_text() for each in saved), machine.describe)
    machine.stop()
    before = usage(gateway)["exit_out"]
    use_exit(gateway, 3)
    machine.start()
    # Only a supervisor's first sample is due at once.
    wait_until(lambda: usage(gateway)["exit_out"] == before + 3000, machine.describe)
    use_exit(gateway, 4)
    machine.stop()
    assert usage(gateway)["exit_out"] == before + 7000
    machine.start()
    use_exit(gateway, 5)
    gateway.lab.wgmap("tenant", "delete", "acme", "--with-peers")
    assert f"exit_out {before + 12000} bytes" in gateway.lab.wgmap("audit", "--json")
