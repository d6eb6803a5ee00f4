"""Three tenants with the same addresses share a gateway, from its setup to the package's removal.

The first two tenants share a worker. The tests build on each other.
Only the counted bytes pass the exit of the first tenant.
"""

import asyncio
import json
import os
import re
import signal
import socket
import time
import tomllib
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from ipaddress import ip_network
from itertools import permutations
from pathlib import Path

import dns.message
import dns.query
import pytest

from packaged.pair import HOST, LANS, PUBLIC, RESOLVER, SHARES, Pair, Tenant
from packaged.site import BUILD, Machine, Site
from packaged.traffic import PORT, TRAILING_PACKETS, connected
from support.builders.policies import rule
from support.connections import Outcome, attempt, drain, listening, open_socket, wait_until_seen
from support.flows import flow
from support.waiting import TIMEOUT_S, eventually, wait_until
from wgmap.config import to_toml
from wgmap_agent import paths
from wgmap_agent.shared_gateway import budget
from wgmap_agent.shared_gateway.addresses import link_of
from wgmap_agent.shared_gateway.messages import ORDERS, WORKERS
from wgmap_agent.shared_gateway.sandbox import WORKER_HOME
from wgmap_agent.shared_gateway.supervisor.files import SOCKET
from wgmap_chaos.lab import observation, shell

pytestmark = pytest.mark.netns
INTERVAL_S = 0.1
SO_RCVBUFFORCE = 33
HEADER_BYTES = 28
FLOOD_PACKETS = 10_000


@pytest.fixture(scope="module")
def pair(installed_site: Site) -> Pair:
    pair = Pair(installed_site)
    pair.install()
    pair.add_tenant("acme", has_exit=True)
    pair.add_tenant("bolt", has_exit=True)
    pair.add_tenant("cove", has_exit=False)
    pair.wait_until_served()
    for tenant in pair.tenants:
        tenant.wait_until_connected()
    return pair


async def lost_during(tenants: Iterable[Tenant], action: Callable[[], object]) -> int:
    """Return how many packets between devices and their hosts are lost during an action."""
    async with AsyncExitStack() as stack:
        flows = (
            flow(each.device.namespace, each.host.namespace, HOST, INTERVAL_S) for each in tenants
        )
        records = [await stack.enter_async_context(each) for each in flows]
        await eventually(lambda: all(record.returned for record in records), "the first echoes")
        await asyncio.to_thread(action)
        count = len(records[0].sent) + TRAILING_PACKETS
        await eventually(lambda: len(records[0].sent) >= count)
    return sum(len(record.lost) for record in records)


def use_exit(pair: Pair) -> None:
    """Let the first tenant send 100,000 bytes to the Internet, and get 50,000, with headers."""
    with (
        open_socket(pair.upstream.name, PUBLIC, "udp") as server,
        open_socket(pair.tenants[0].device.name, PUBLIC, "udp") as client,
    ):
        server.bind((PUBLIC, PORT))
        server.settimeout(TIMEOUT_S)
        client.settimeout(TIMEOUT_S)
        for _ in range(100):
            client.sendto(bytes(1000 - HEADER_BYTES), (PUBLIC, PORT))
            _, source = server.recvfrom(1000)
            server.sendto(bytes(500 - HEADER_BYTES), source)
            client.recv(500)


def wait_for_exit_bytes(pair: Pair, sent: int, received: int) -> None:
    def totals() -> tuple[int, int]:
        [usage] = json.loads(pair.site.wgmap("usage --json --tenant acme"))
        return usage["exit_out"], usage["exit_in"]

    wait_until(lambda: totals() == (sent, received), lambda: str(totals()))


def wait_for_new_worker(pair: Pair, tenant: Tenant, old_pid: int) -> None:
    wait_until(lambda: pair.worker_pid(tenant) not in (0, old_pid), "a new worker")
    path = paths.TENANTS / str(tenant.slot) / SOCKET

    def serves() -> bool:
        status = observation.agent_status(path) or {}
        gateway = status.get("gateway")  # None until a server has named its group
        return bool(gateway and gateway["is_running"] and status["registered"])

    wait_until(serves, "the new agent serves")


def resolve(tenant: Tenant, name: str) -> str:
    with tenant.device.namespace.entered():
        reply = dns.query.udp(dns.message.make_query(name, "A"), RESOLVER, TIMEOUT_S)
    return str(reply.answer[0][0])


def test_each_device_reaches_its_own_host_on_the_kernels_wireguard(pair: Pair) -> None:
    for tenant in pair.tenants:
        with connected(tenant.device, tenant.host, HOST):
            assert resolve(tenant, "shop.wgmap") == HOST
        assert "wgm-gateway" in tenant.inside.run("ip link show type wireguard")


def test_internet_access_needs_the_exit_but_public_dns_resolution_does_not(pair: Pair) -> None:
    _, with_exit, without_exit = pair.tenants
    assert with_exit.device.reaches(PUBLIC)
    assert not without_exit.device.reaches(PUBLIC)
    assert not without_exit.inside.reaches(PUBLIC)
    for tenant in (with_exit, without_exit):
        assert resolve(tenant, "example.net") == PUBLIC


def add_lan(router: Machine, lan: str, name: str) -> Machine:
    """Give a router the first address of a /24, and return a machine behind it."""
    network = ip_network(lan)
    machine = Machine(name, str(network[9]))
    shell.run(["ip", "netns", "add", name])
    router.run(f"ip link add lan up type veth peer eth0 netns {name}")
    router.run(f"ip address add {network[1]}/24 dev lan")
    router.run("sysctl net.ipv4.ip_forward=1")
    machine.run("ip link set eth0 up")
    machine.run(f"ip address add {machine.address}/24 dev eth0")
    machine.run(f"ip route add default via {network[1]}")
    return machine


def wait_for(wanted: Outcome, client: Machine, server: Machine, address: str, service: str) -> None:
    def has_outcome() -> bool:
        return attempt(client.name, server.name, address, service) is wanted

    wait_until(has_outcome, f"{service} from {client.name} to {address} is {wanted}")


def test_two_routers_keep_their_lans_under_a_policy(pair: Pair) -> None:
    tenant = pair.tenants[0]
    depot = Machine("depot", "192.0.2.60")
    depot.plug_in()
    file = Path("/run/depot.conf")
    file.write_text(
        pair.site.wgmap(f"device add depot --tenant acme --route {LANS[1]} --tag branch")
    )
    depot.run(f"wg-quick up {file}")
    printer = add_lan(tenant.device, LANS[0], "printer")
    till = add_lan(depot, LANS[1], "till")

    def all_reach_each_other() -> bool:
        ends = (tenant.host, HOST), (printer, printer.address), (till, till.address)
        return all(client.reaches(address) for (client, _), (_, address) in permutations(ends, 2))

    wait_until(all_reach_each_other, "the host and both LANs reach each other")
    with connected(printer, tenant.host, HOST) as connection:
        assert connection.server.getpeername()[0] == printer.address
    assert not pair.tenants[1].host.reaches(printer.address)

    policy = Path("/run/policy.toml")
    policy.write_text(rule("names", f"branch {LANS[1]}", f"branch {LANS[0]}", "udp/53"))
    pair.site.wgmap(f"policy apply {policy} --tenant acme --yes")
    try:
        # DNS at a pool's first address is exempt from the rules, and the gateway takes it.
        wait_for(Outcome.PROHIBITED, printer, depot, "192.168.2.1", "udp/53")
        wait_for(Outcome.ARRIVED, till, tenant.device, "192.168.1.1", "udp/53")
        wait_for(Outcome.PROHIBITED, till, printer, printer.address, f"udp/{PORT}")
    finally:
        pair.site.wgmap("policy remove --tenant acme --yes")
    wait_until(all_reach_each_other, "all reach each other again")
    tenant.wait_until_connected()


def test_root_of_a_worker_has_no_access_outside_that_worker(pair: Pair) -> None:
    neighbour, tenant, other = pair.tenants
    network = f"--net=/run/netns/{tenant.inside.name}"
    enter = f"nsenter --target {pair.worker_pid(tenant)} --user --mount {network}"

    def can(command: str) -> bool:
        return "done" in pair.first.run(f"{enter} sh -c '{command} && echo done'", check=False)

    assert can(f"cat {WORKER_HOME}/{tenant.slot}/gateway.key")
    assert not can(f"touch {WORKER_HOME}/{ORDERS}")
    assert not can(f"ls {WORKER_HOME}/{other.slot}")
    assert not can(f"cat {paths.TENANTS}/{other.slot}/gateway.key")
    assert not can("ls /etc/wgmap")
    assert not can(f"test -e /proc/{pair.worker_pid(other)}")
    assert can(f"ping -c1 -W9 {PUBLIC}")
    links = [link_of(each.slot).tenant_address for each in (neighbour, other)]
    machines = link_of(tenant.slot).machine_address, pair.first.address, pair.site.ms1.address
    for address in (*links, *machines):
        assert not can(f"ping -c1 -W1 {address}")


def test_a_worker_has_the_limits_for_its_number_of_slots(pair: Pair) -> None:
    tenant = pair.tenants[0]
    limits = budget.unit_settings(len(tenant.worker.slots))
    group = pair.control_group(tenant)
    assert f"{int((group / 'memory.max').read_text()) >> 20}M" == limits["MemoryMax"]
    assert (group / "pids.max").read_text().strip() == limits["TasksMax"]
    of_process = Path(f"/proc/{pair.worker_pid(tenant)}/limits").read_text()
    assert re.search(rf"Max open files +{limits['LimitNOFILE']} ", of_process)


async def test_a_killed_worker_loses_no_packet_and_its_names_resolve(pair: Pair) -> None:
    def kill() -> None:
        pid = pair.worker_pid(pair.tenants[0])
        os.kill(pid, signal.SIGKILL)
        # A dying worker would still take the query.
        wait_until(lambda: pair.worker_pid(pair.tenants[0]) != pid, "the worker has ended")
        for tenant in pair.tenants[:2]:
            assert resolve(tenant, "example.net") == PUBLIC
        for tenant in pair.tenants[:2]:
            wait_for_new_worker(pair, tenant, pid)

    assert await lost_during(pair.tenants, kill) == 0


async def test_a_worker_that_exceeds_its_memory_does_not_stop_another(pair: Pair) -> None:
    *others, tenant = pair.tenants
    limit = f"systemctl set-property --runtime {tenant.unit} MemoryMax="
    usual = budget.unit_settings(len(tenant.worker.slots))["MemoryMax"]

    def exceed() -> None:
        pid = pair.worker_pid(tenant)
        with pair.first.changed(f"{limit}16M", f"{limit}{usual}"):
            wait_until(lambda: pair.worker_pid(tenant) != pid, "the kernel ends the worker")
            assert f"Killed process {pid} " in pair.first.run("dmesg")
            assert resolve(others[0], "shop.wgmap") == HOST
        wait_for_new_worker(pair, tenant, pid)

    pids = [pair.worker_pid(each) for each in others]
    assert await lost_during(others, exceed) == 0
    assert [pair.worker_pid(each) for each in others] == pids
    pair.wait_until_served()
    assert resolve(tenant, "shop.wgmap") == HOST


async def test_a_tenant_that_floods_and_crashes_does_not_affect_other_tenants(pair: Pair) -> None:
    first, hostile, third = pair.tenants

    def attack() -> None:
        with (
            listening(pair.upstream.name, PUBLIC, f"udp/{PORT}") as server,
            open_socket(hostile.inside.name, PUBLIC, "udp") as client,
        ):
            server.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 26)
            for _ in range(FLOOD_PACKETS):
                client.sendto(b"flood", (PUBLIC, PORT))
            assert 0 < len(drain(server)) < FLOOD_PACKETS / 2
            for number in range(2 * SHARES["connections"]):
                client.sendto(b"connection", (PUBLIC, PORT + 1 + number))
                time.sleep(1 / SHARES["packets_per_s"])
        use_exit(pair)
        pid = pair.worker_pid(hostile)
        os.kill(pid, signal.SIGKILL)
        wait_for_new_worker(pair, hostile, pid)

    assert await lost_during([first, third], attack) == 0
    wait_for_exit_bytes(pair, 100_000, 50_000)


async def test_an_upgrade_restarts_all_workers_and_loses_no_packet(pair: Pair) -> None:
    def upgrade() -> None:
        pids = [pair.worker_pid(tenant) for tenant in pair.tenants]
        pair.first.run("systemctl stop wgmap-tenants")
        for file in paths.TENANTS.glob("*/version"):
            file.write_text(file.read_text().replace(" ", " of-an-older-release-", 1))
        for file in paths.TENANTS.glob(f"{WORKERS}/*/{ORDERS}"):
            file.write_text(json.dumps(json.loads(file.read_text()) | {"release": "older"}))
        [package] = BUILD.glob("packages/wgmap-agent_*.deb")
        pair.first.run(f"dpkg --install --no-triggers {package}")
        for tenant, pid in zip(pair.tenants, pids, strict=True):
            wait_for_new_worker(pair, tenant, pid)

    assert await lost_during(pair.tenants, upgrade) == 0


async def test_a_new_supervisor_removes_no_tenant_while_the_map_servers_are_down(
    pair: Pair,
) -> None:
    def restart() -> None:
        pair.first.run("systemctl restart wgmap-tenants")
        wait_until(lambda: pair.status().get("problems"), "the supervisor misses the servers")

    pids = [pair.worker_pid(tenant) for tenant in pair.tenants]
    with pair.first.changed("systemctl stop wgmap-server", "systemctl start wgmap-server"):
        assert await lost_during(pair.tenants, restart) == 0
    assert [pair.worker_pid(tenant) for tenant in pair.tenants] == pids
    pair.wait_until_served()


def test_the_status_names_a_tenant_whose_unit_cannot_start(pair: Pair) -> None:
    def status() -> str:
        return pair.site.ms1.run("sh -c 'wgmap status 2>&1'", check=False)

    unit = pair.tenants[2].unit
    with pair.first.changed(f"systemctl mask --now {unit}", f"systemctl unmask {unit}"):
        wait_until(lambda: re.search("does not serve tenant cove: .*systemctl", status()), status)
    pair.wait_until_served()


def test_a_wiped_machine_returns_and_failovers_preserve_the_usage_counters(pair: Pair) -> None:
    def fail_over(holder: Machine) -> None:
        pair.move_to(holder)
        for tenant in pair.tenants:
            tenant.wait_until_connected()
        use_exit(pair)

    pair.start_standby()
    fail_over(pair.standby)
    pair.first.run("wgmap-agent disable-shared-gateway")
    assert [pair.remains(tenant) for tenant in pair.tenants] == [[], [], []]
    pair.first.run("systemctl enable --now wgmap-tenants")
    pair.wait_until_served()
    fail_over(pair.first)
    wait_for_exit_bytes(pair, 300_000, 150_000)


async def test_suspension_and_deletion_leave_nothing_behind(pair: Pair) -> None:
    staying, suspended, deleted = pair.tenants

    def end(tenant: Tenant, command: str) -> None:
        kept = ["worker"] if tenant.worker == staying.worker else []
        assert pair.remains(tenant) == ["worker", "processes", "namespace", "link", "files"]
        pair.site.wgmap(f"tenant {command} {tenant.name}")
        wait_until(lambda: pair.remains(tenant) == kept, lambda: str(pair.remains(tenant)))
        assert not tenant.device.reaches(HOST)

    assert await lost_during([staying], lambda: end(suspended, "suspend")) == 0
    assert await lost_during([staying], lambda: end(deleted, "delete --with-peers --yes")) == 0


def test_a_hand_off_reaches_its_own_vlan_and_root_in_its_namespace_no_other(pair: Pair) -> None:
    tenant = pair.tenants[0]
    router = pair.upstream
    pair.first.run(f"ip link add trunk up type veth peer switch netns {router.name}")
    router.run("ip link set switch up")
    for vlan in (100, 200):
        router.run(f"ip link add link switch name in{vlan} up type vlan id {vlan}")
    router.run("ip link add link in100 name inner200 up type vlan id 200")
    router.run("ip address add 10.77.64.1/24 dev in100")
    router.run("ip route add 10.77.0.0/16 via 10.77.64.2")
    pair.first.run("ip link add link trunk name trunk.100 up type vlan id 100")
    pair.first.run("ip link add link trunk name control up type vlan id 101")
    # The ID depends on the earlier tests, because a restore skips numbers.
    instance_id = json.loads(pair.site.wgmap(f"--json tenant show {tenant.name}"))["instance_id"]

    def hand_off(interface: str) -> None:
        entry = {
            "instance_id": instance_id,
            "interface": interface,
            "addresses": ["10.77.64.2/24"],
            "next_hops": ["10.77.64.1"],
            "routes": ["10.77.64.0/20"],
        }
        settings = tomllib.loads(paths.TENANTS_CONFIG.read_text())
        paths.TENANTS_CONFIG.write_text(to_toml(settings | {"handoff": {tenant.name: entry}}))
        pair.first.run("systemctl restart wgmap-tenants")

    hand_off("trunk")
    wait_until(lambda: "trunk is the trunk of" in str(pair.status()), lambda: str(pair.status()))
    hand_off("trunk.100")
    pair.site.wgmap(f"group set edge --tenant {tenant.name} --route 10.77.64.0/20")
    wait_until_seen(tenant.device.name, router.name, "10.77.64.1", "10.77.128.2")
    wait_until_seen(router.name, tenant.host.name, HOST, "10.77.64.1")
    assert "the router answers" in pair.first.run("wgmap-agent doctor", check=False)

    def count_hopping_frames(inside: Machine, interface: str) -> int:
        """Send into VLAN 200 as root of a namespace, and return what the other VLANs have got."""

        def received() -> int:
            links = json.loads(router.run("ip -json -statistics link"))
            others = (link for link in links if link["ifname"] in {"in200", "inner200"})
            return sum(link["stats64"]["rx"]["packets"] for link in others)

        before = received()
        inside.run(f"ip link set {interface} up")
        inside.run(f"ip link set {interface} type vlan reorder_hdr off", check=False)
        inside.run(f"ip link add link {interface} name hop up type vlan id 200")
        inside.run("ip address add 192.168.77.2/24 dev hop")
        assert not inside.reaches("192.168.77.1")  # The attempt sends ARP requests.
        return received() - before

    assert count_hopping_frames(tenant.inside, "handoff") == 0
    # The control: with a VLAN interface of its own, the same steps succeed.
    pair.first.run(f"ip link set control netns {tenant.inside.name}")
    tenant.inside.run("ip link delete hop")
    assert count_hopping_frames(tenant.inside, "control") > 0


def test_purging_the_package_removes_the_tenants_and_the_key(pair: Pair) -> None:
    pair.first.run("dpkg --purge --no-triggers wgmap-agent")
    assert pair.remains(pair.tenants[0]) == []
    assert "wgmap_tenants" not in pair.first.run("nft list tables")
    assert list(Path("/etc/wgmap").glob("tenants*")) == []
