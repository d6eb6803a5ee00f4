"""Two tenants of a shared gateway are handed off to the operator's routers.

A veth pair from each machine stands for a VLAN; tests/packaged has a real one. ``acme`` has the
Internet by its router too, ``bank`` is signed and has only its replies, and ``other`` has no
hand-off. All have the same addresses. The tests share one lab.
"""

import json
import shutil
import socket
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from ipaddress import ip_network
from typing import Any, NamedTuple

import pytest

from support.builders.policies import rule
from support.connections import SEEN_PORT, drain, open_socket, source_seen, wait_until_seen
from support.lab import execute, program, running_lab
from support.netns import netbed
from support.waiting import wait_until
from wgmap.config import to_toml
from wgmap.net.neighbour_discovery import ETHERTYPE_IP
from wgmap_agent.shared_gateway.supervisor.handoff import INTERFACE, NO_ENTRY, NO_INTERNET
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.lab.shared_gateway import BARE_HOSTS, HOST_ADDRESS, Machine, SharedGateway
from wgmap_chaos.lab.topology import PUBLIC

pytestmark = [pytest.mark.netns, pytest.mark.slow]
TENANTS = "acme", "bank", "other"
INTERFACES = {"acme": "vlan100", "bank": "vlan200"}
OVERLAY = "10.66.0.0/16", "fd66::/64"
POOLS = "10.66.255.0/24", "fd66::1:0:0/96"
HOSTED = "172.20.0.0/16"
SERVER = "172.20.0.10"  # behind each router, as are the next two
WEB = "198.51.100.9"
WEB6 = "2001:db8:99::9"
HOST = str(HOST_ADDRESS)
LINK = {
    "addresses": ["172.20.1.2/30", "2001:db8:ffff::2/64"],
    "next_hops": ["172.20.1.1", "2001:db8:ffff::1"],
    "routes": [HOSTED],
}
ROUTER = f"""link add core up type bridge forward_delay 0
address add 172.20.1.1/30 dev core
address add 2001:db8:ffff::1/64 dev core nodad
address add {SERVER} dev lo
address add {WEB} dev lo
address add {WEB6} dev lo
route add {OVERLAY[0]} via 172.20.1.2
route add {OVERLAY[1]} via 2001:db8:ffff::2
"""
SEND_FRAMES = f"""
import socket
confinement.enter_agent(slot)
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sock:
    for frame in sys.argv[1:]:
        try:
            sock.sendto(bytes.fromhex(frame), ("{INTERFACE}", {ETHERTYPE_IP}))
        except OSError:
            pass
"""
ETH_P_ALL = 3


class Isp(NamedTuple):
    gateway: SharedGateway
    routers: dict[str, Namespace]  # by tenant

    @property
    def active(self) -> Machine:
        (machine,) = self.gateway.owners()
        return machine

    def phone(self, tenant: str) -> tuple[str, ...]:
        """Return the namespace of a tenant's phone, and then its addresses."""
        phone = self.gateway.phones[tenant]
        return phone.netns, *map(str, phone.addresses)

    def plug_in(self, tenant: str, machine: Machine) -> None:
        peer = f"peer name {INTERFACES[tenant]} netns {machine.host.netns}"
        self.routers[tenant].ip(
            *f"link add seat{machine.seat} up master core type veth {peer}".split()
        )
        machine.namespace.ip("link", "set", INTERFACES[tenant], "up")

    def wait_until_connected(self, tenant: str) -> None:
        """Wait until a tenant's phone and host reach its hosted server, and that reaches them."""
        router = self.routers[tenant].name
        phone, own, *_ = self.phone(tenant)
        for netns, address in ((phone, own), (self.gateway.hosts[tenant].name, HOST)):
            wait_until_seen(netns, router, SERVER, address)
            wait_until_seen(router, netns, address, SERVER, SERVER)

    def wait_until_online(self) -> None:
        """Wait until acme's phone and the Internet reach each other by its router."""
        phone, *addresses = self.phone("acme")
        for own, web in zip(addresses, (WEB, WEB6), strict=True):
            wait_until_seen(phone, self.routers["acme"].name, web, own)
            wait_until_seen(self.routers["acme"].name, phone, own, web, web)


def restart_with(machine: Machine, entries: dict[str, Any]) -> None:
    settings = tomllib.loads(machine.config.read_text())
    machine.stop()
    machine.config.write_text(to_toml(settings | {"handoff": entries}))
    machine.start()


@contextmanager
def changed_entries(machine: Machine, **changes: Any) -> Iterator[None]:
    """Change or add entries of a machine's file during the block."""
    entries = tomllib.loads(machine.config.read_text())["handoff"]
    changed = {name: entries.get(name, {}) | change for name, change in changes.items()}
    restart_with(machine, entries | changed)
    yield
    restart_with(machine, entries)


def has_no_problem(machine: Machine) -> bool:
    status = observation.agent_status(machine.socket("acme"))
    return status is not None and status["problems"] == []


def handoff_findings(machine: Machine) -> list[tuple[str, str]]:
    directory = machine.config.with_suffix(".doctor")  # It looks beside the agent's file.
    directory.mkdir(exist_ok=True)
    shutil.copy(machine.config, directory / "tenants.toml")
    doctor = program("wgmap-agent"), "--json", "doctor", f"--config={directory / 'agent.toml'}"
    findings = json.loads(machine.namespace.run(*doctor, check=False))
    return [(each["verdict"], each["detail"]) for each in findings if each["check"] == "hand-off"]


@pytest.fixture(scope="module")
def isp(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Isp]:
    options = "--servers=1", "--agents=0", f"--hosts={BARE_HOSTS + 2}", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as lab, netbed("pe") as bed:
        gateway = SharedGateway(lab, signed_tenant="bank")
        isp = Isp(gateway, {name: Namespace(bed.namespace(name).name) for name in INTERFACES})
        for tenant, router in isp.routers.items():
            router.ip("-batch", "-", text=ROUTER)
            for machine in gateway.machines:
                isp.plug_in(tenant, machine)
        gateway.set_up()
        wider = f"--overlay={OVERLAY[1]}", f"--overlay={HOSTED}", "--gateway-exit"
        pools = (f"--device-pool={pool}" for pool in POOLS)
        gateway.add_tenant("acme", *wider, "--pool=fd66::/112", *pools)
        gateway.add_tenant("bank", *wider)
        gateway.add_tenant("other", *wider)
        gateway.wait_until_serving(*TENANTS)

        signer = json.loads(gateway.wgmap("bank", "--json", "trust", "init"))["key"]
        entries = {
            "acme": {"instance_id": 1, "internet": OVERLAY},
            "bank": {"instance_id": 2, "signer": signer, "internet": OVERLAY[:1]},
        }
        for tenant, group in (("acme", "edge"), ("bank", "shared-gateway")):
            entries[tenant] |= LINK | {"interface": INTERFACES[tenant]}
            gateway.wgmap(tenant, "group", "set", group, f"--tenant={tenant}", f"--route={HOSTED}")
            gateway.add_host(tenant)
        for machine in gateway.machines:
            restart_with(machine, entries)
        for tenant in INTERFACES:
            isp.wait_until_connected(tenant)
        gateway.wait_until_serving(*TENANTS)
        yield isp


def test_a_tenant_without_a_hand_off_reaches_no_hosted_server(isp: Isp) -> None:
    isp.gateway.wait_for_ping(isp.gateway.phones["other"], PUBLIC[0])
    for router in isp.routers.values():
        assert not source_seen(isp.phone("other")[0], router.name, SERVER)


def test_a_tenant_with_a_hand_off_has_its_own_worker_and_both_machines_are_healthy(
    isp: Isp,
) -> None:
    for machine in isp.gateway.machines:
        status = machine.status()
        assert status is not None
        assert [tenant.worker for tenant in status.tenants] == ["0", "1", "0-24"]
        wait_until(partial(has_no_problem, machine), machine.describe)
        assert [verdict for verdict, _ in handoff_findings(machine)] == ["ok", "ok"]
    slots = json.loads(isp.gateway.lab.wgmap("--json", "gateway", "show", "edge"))["slots"]
    working = {"routes": [HOSTED], "unapproved": [], "unoffered": [], "internet": True}
    assert [slot["handoff"] for slot in slots] == [working, working, None]


def test_a_site_reaches_the_hosted_server_from_its_lan(isp: Isp) -> None:
    site = isp.gateway.add_device("acme", "--route=10.66.7.0/24")
    Namespace(site.netns).ip("address", "add", "10.66.7.9", "dev", "lo")
    wait_until_seen(site.netns, isp.routers["acme"].name, SERVER, "10.66.7.9", "10.66.7.9")


def test_a_large_packet_from_the_internet_gets_an_icmp_error(isp: Isp) -> None:
    isp.wait_until_online()
    _, *addresses = isp.phone("acme")
    for own, web in zip(addresses, (WEB, WEB6), strict=True):
        ping = "ping", "-nc1", "-W10", "-Mdo", "-s1400", "-I", web, own
        assert "1280" in isp.routers["acme"].run(*ping, check=False)


def test_a_host_reaches_the_internet_by_the_router_but_stays_closed(isp: Isp) -> None:
    host = isp.gateway.hosts["acme"]
    router = isp.routers["acme"].name
    lab = isp.gateway.lab
    agent = program("wgmap-agent"), f"--socket={lab.paths.socket(lab.plan.bare[BARE_HOSTS].name)}"
    host.run(*agent, "exit-node", "use", "edge", check=False)
    wait_until_seen(host.name, router, WEB, HOST)
    assert wait_until(lambda: source_seen(host.name, router, WEB6), "IPv6").startswith("fd66::")
    assert not source_seen(router, host.name, HOST, WEB)
    host.run(*agent, "exit-node", "off")


@pytest.mark.parametrize("delay_ms", [0, 20])
def test_the_link_follows_a_failover(isp: Isp, delay_ms: int) -> None:
    former = isp.active
    with isp.gateway.lab.underlay(delay_ms=delay_ms):
        isp.gateway.move_address(isp.gateway.standby())
        for tenant in INTERFACES:
            isp.wait_until_connected(tenant)
        isp.wait_until_online()
    assert "global" not in former.namespace_of("acme").ip("address", "show", INTERFACE)


def test_a_policy_holds_on_the_link_and_closes_the_way_in(isp: Isp) -> None:
    lab = isp.gateway.lab
    router = isp.routers["acme"].name
    phone, own, _ = isp.phone("acme")
    service = f"tcp/{SEEN_PORT}"
    file = lab.paths.config("policy")
    web_port = SEEN_PORT + 2
    web = rule("web", "*", "* 0.0.0.0/0", service, f"tcp/{web_port}")
    file.write_text(rule("hosted", "*", f"* {HOSTED}", service) + web)
    lab.wgmap("policy", "apply", str(file), "--tenant=acme", "--yes")
    wait_until(lambda: not source_seen(phone, router, SERVER, port=SEEN_PORT + 1), "the policy")
    wait_until_seen(phone, router, SERVER, own)
    wait_until_seen(isp.gateway.hosts["acme"].name, router, SERVER, HOST)
    wait_until_seen(phone, router, WEB, own)
    assert not source_seen(phone, router, WEB, port=SEEN_PORT + 1)
    for client in (phone, isp.gateway.hosts["acme"].name):
        assert not source_seen(client, router, SERVER, port=web_port)
    assert not source_seen(router, phone, own, WEB)
    assert not source_seen(router, phone, own, SERVER)
    lab.wgmap("policy", "remove", "--tenant=acme", "--yes")
    isp.wait_until_online()


def test_a_signed_tenant_without_a_policy_gets_only_replies_from_the_internet(isp: Isp) -> None:
    router = isp.routers["bank"].name
    phone, own, *_ = isp.phone("bank")
    wait_until_seen(phone, router, WEB, own)
    assert not source_seen(router, phone, own, WEB)


def test_root_in_the_namespace_sends_no_tagged_frame_and_no_stp(isp: Isp) -> None:
    start = "ffffffffffff020000000066"
    kinds = "810000c80800", "88a800c80800", "0026424203", "0800"
    frames = [f"{start}{kind}{bytes(46).hex()}" for kind in kinds]
    router = isp.routers["acme"].name
    with socket_in(router, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)) as wire:
        wire.bind((f"seat{isp.active.seat}", ETH_P_ALL))
        done = execute(*isp.active.as_worker("acme", SEND_FRAMES, *frames))
        assert done.returncode == 0, done.stderr
        arrived = [frame.hex() for frame in drain(wire) if frame.hex().startswith(start)]
    assert arrived == frames[-1:]


def test_a_deleted_tc_filter_is_restored(isp: Isp) -> None:
    tc = partial(isp.gateway.standby().namespace.run, "tc")
    place = "dev", INTERFACES["acme"]
    tc("qdisc", "delete", *place, "clsact")
    wait_until(lambda: "bpf" in tc("filter", "show", *place, "egress"), "the filter is back")


def test_a_neighbour_on_the_link_never_reaches_the_machine(isp: Isp) -> None:
    machine = isp.active
    router = isp.routers["acme"]
    with open_socket(machine.host.netns, "0.0.0.0", "udp") as server:
        server.bind(("", SEEN_PORT))
        for netns in (router.name, isp.gateway.internet.netns):
            link = "core" if netns == router.name else isp.gateway.internet.port.host
            with open_socket(netns, "0.0.0.0", "udp") as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, link.encode())
                client.sendto(netns.encode(), ("255.255.255.255", SEEN_PORT))
        arrived = wait_until(lambda: drain(server), "the broadcast from the uplink")
    assert arrived == [isp.gateway.internet.netns.encode()]
    shown = machine.namespace.ip("address", "show", INTERFACES["acme"])
    assert "NOARP" in shown
    assert "inet" not in shown


@pytest.mark.drill
def test_the_cluster_and_the_doctor_name_a_router_that_does_not_answer(isp: Isp) -> None:
    standby = isp.gateway.standby()
    port = "link", "set", f"seat{standby.seat}"
    silence = "the router does not answer at 172.20.1.1 and 2001:db8:ffff::1 on vlan200"

    def is_named() -> bool:
        status = isp.gateway.lab.wgmap("--json", "status", check=False)
        return f"bank: seat {standby.seat}: its hand-off: {silence}" in status

    # The carrier stays. Outside of the bridge, the port itself would answer for the router.
    isp.routers["bank"].ip(*port, "nomaster", "arp", "off")
    good, bad = handoff_findings(standby)
    wait_until(is_named, standby.describe)
    isp.routers["bank"].ip(*port, "master", "core", "arp", "on")
    assert (good[0], bad) == ("ok", ("fail", f"bank: {silence}"))
    wait_until(lambda: not is_named(), standby.describe)


def test_a_tenant_keeps_its_slot_while_its_interface_is_made_anew(isp: Isp) -> None:
    machine = isp.active
    thread = machine.thread("acme")
    phone, own, _ = isp.phone("acme")
    machine.namespace.ip("link", "delete", INTERFACES["acme"])
    wait_until(lambda: "no interface vlan100" in machine.problems()["acme"], machine.describe)
    wait_until_seen(phone, isp.gateway.hosts["acme"].name, HOST, own)
    assert f"unreachable {HOSTED}" in machine.namespace_of("acme").ip("route")
    isp.plug_in("acme", machine)
    isp.wait_until_connected("acme")
    isp.wait_until_online()
    assert machine.thread("acme") == thread
    assert "NOARP" in machine.namespace.ip("link", "show", INTERFACES["acme"])


@pytest.mark.drill
def test_a_new_supervisor_adds_missing_fallback_routes_and_keeps_the_link(isp: Isp) -> None:
    machine = isp.active
    acme = machine.namespace_of("acme")

    def read_fallbacks() -> list[str]:
        query = "route", "show", "table", "all", "type", "unreachable"
        return sorted(line for ip in ("-4", "-6") for line in acme.ip(ip, *query).splitlines())

    wanted = read_fallbacks()
    assert any(HOSTED in line for line in wanted)
    thread = machine.thread("acme")
    acme.ip("link", "set", INTERFACE, "alias", "original")
    machine.stop()
    acme.ip("route", "delete", "unreachable", HOSTED)
    for version in ("-4", "-6"):
        acme.ip(version, "route", "flush", "table", "100", "type", "unreachable")
    machine.start()
    wait_until(lambda: read_fallbacks() == wanted, machine.describe)
    assert "alias original" in acme.ip("link", "show", INTERFACE)
    assert machine.thread("acme") == thread
    isp.wait_until_connected("acme")


@pytest.mark.drill
def test_a_wrong_entry_and_a_missing_interface_harm_only_their_tenants(isp: Isp) -> None:
    machine = isp.gateway.standby()
    uplink = machine.host.port.host
    thread = machine.thread("acme")

    def wait_for_problems(**phrases: str) -> None:
        def is_as_expected() -> bool:
            problems = {name: text for name, text in machine.problems().items() if text}
            has_phrases = (phrases[name] in text for name, text in problems.items())
            return problems.keys() == phrases.keys() and all(has_phrases)

        wait_until(is_as_expected, machine.describe)

    on_uplink = LINK | {"instance_id": 3, "interface": uplink}
    with changed_entries(machine, bank={"instance_id": 9}, other=on_uplink):
        wait_for_problems(bank="instance_id", other=f"{uplink} has the address")
        assert "NOARP" not in machine.namespace.ip("link", "show", uplink)
    wait_for_problems()
    machine.namespace.ip("link", "delete", INTERFACES["bank"])
    wait_for_problems(bank=f"no interface {INTERFACES['bank']}")
    isp.plug_in("bank", machine)
    wait_for_problems()
    assert machine.thread("acme") == thread


@pytest.mark.drill
def test_a_vxlan_to_a_public_address_is_refused_and_an_invalid_entry_is_sealed(isp: Isp) -> None:
    machine = isp.gateway.standby()
    remotes = {"public": PUBLIC[0], "private": "10.9.9.9", "mistyped": "10.9.9.9"}
    for vni, (name, remote) in enumerate(remotes.items(), 1):
        vxlan = f"link add {name} up type vxlan id {vni} dstport 4789 remote {remote}"
        machine.namespace.ip(*vxlan.split())
    changes = {
        "bank": {"interface": "private"},
        "other": LINK | {"instance_id": 3, "interface": "public"},
        "gone": {"interface": "mistyped"},
    }

    def is_as_expected() -> bool:
        problems = machine.problems()
        is_refused = f"the public address {PUBLIC[0]}" in problems.get("other", "")
        is_sealed = all("NOARP" in machine.namespace.ip("link", "show", name) for name in remotes)
        return is_refused and is_sealed and problems.get("bank") == ""

    with changed_entries(machine, **changes):
        wait_until(is_as_expected, machine.describe)
    isp.gateway.wait_until_serving(*TENANTS)


def test_a_machine_whose_file_lacks_the_hand_off_never_gives_its_nat(isp: Isp) -> None:
    gateway = isp.gateway
    machine = gateway.standby()
    entries = tomllib.loads(machine.config.read_text())["handoff"]
    restart_with(machine, {"bank": entries["bank"] | {"internet": []}})
    gateway.move_address(machine)

    def is_named() -> bool:
        status = json.loads(gateway.lab.wgmap("--json", "status", check=False))
        said = " ".join(row["what"] for row in status["warnings"])
        reasons = {"acme": NO_ENTRY, "bank": NO_INTERNET}
        return all(f"{name}: seat {machine.seat}: {why}" in said for name, why in reasons.items())

    wait_until(is_named, machine.describe)
    web = str(PUBLIC[0])
    wait_until(lambda: source_seen(isp.phone("other")[0], gateway.internet.netns, web), "the NAT")
    for tenant in INTERFACES:
        gateway.wait_for_ping(gateway.phones[tenant], ip_network(POOLS[0])[1])
        assert not source_seen(isp.phone(tenant)[0], gateway.internet.netns, web)
    restart_with(machine, entries)
    isp.wait_until_online()
    gateway.wait_until_serving(*TENANTS)


def test_a_suspension_ends_the_link_even_if_the_tenant_has_renamed_it(isp: Isp) -> None:
    lab = isp.gateway.lab
    inside = isp.active.namespace_of("acme")
    inside.ip("-batch", "-", text=f"link set {INTERFACE} down\nlink set {INTERFACE} name x up\n")

    def answers() -> bool:
        ping = "ping", "-nc1", "-W1", "172.20.1.2"
        return " 0% packet loss" in isp.routers["acme"].run(*ping, check=False)

    wait_until(answers, "the renamed link answers")
    with socket_in(inside.name, socket.AF_INET):  # It keeps the namespace.
        lab.wgmap("tenant", "suspend", "acme", check=False)
        wait_until(lambda: not answers(), "the link is gone")
        lab.wgmap("tenant", "resume", "acme", check=False)
        isp.wait_until_connected("acme")
