"""The nftables table of a shared gateway's machine, against root in a tenant's namespace.

The first tests check each cell of the table "Machine of a shared gateway" in
docs/internals/packet-filter.md.
"""

import errno
import itertools
import json
import os
import random
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from ipaddress import IPv4Address, ip_network
from pathlib import Path
from unittest.mock import DEFAULT, Mock, patch

import pytest

from support.calls import count_calls
from support.connections import drain
from support.frozen_rates import freeze_rates
from support.netns import Namespace, Netbed, netbed, taken
from support.sim import gateway_machine
from support.waiting import TIMEOUT_S
from wgmap.addresses import Endpoint
from wgmap.checksum import internet_checksum
from wgmap.net.errors import NetworkError
from wgmap.net.rawport import build_packet
from wgmap.protocol import nat_probe
from wgmap.protocol.shared_gateways import LOW_SLOTS, SLOTS, TenantBytes, ports_of
from wgmap_agent.shared_gateway.addresses import HARDWARE_ADDRESS, link_of
from wgmap_agent.shared_gateway.firewall import machine_rules, unanswered
from wgmap_agent.shared_gateway.firewall.machine_rules import (
    FRAGMENT_BURST,
    Machine,
    Shares,
    Tenant,
)
from wgmap_agent.shared_gateway.firewall.machine_table import NAME, MachineTable
from wgmap_agent.shared_gateway.firewall.tenant_elements import elements_of
from wgmap_agent.shared_gateway.placement import Worker
from wgmap_agent.shared_gateway.supervisor import handoff_link, neighbours
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig
from wgmap_agent.shared_gateway.supervisor.slots import Slots
from wgmap_chaos.lab.namespace import socket_in

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.guarantee]
ACME = Tenant("acme", 0, has_exit=True)
BOLT = Tenant("bolt", 1, has_exit=True)
CORE = Tenant("core", 2, has_exit=False)
TENANTS = ACME, BOLT, CORE
OWN = "192.0.2.1"
FLOATING = "192.0.2.100"
OUTSIDE = {
    "Internet": "203.0.113.7:7000",
    "neighbour": "192.0.2.2:7000",
    "private": "10.1.0.1:7000",
    "metadata": "169.254.169.254:7000",
    "server": "10.1.0.2:7000",
    "server's other port": "10.1.0.2:7001",
    "resolver": "10.1.0.3:53",
    "resolver's other port": "10.1.0.3:7000",
    "other DNS server": "10.1.0.1:53",
    "client network": "100.64.0.1:7000",
}
INTERNET = OUTSIDE["Internet"]
DESTINATIONS = OUTSIDE | {
    "machine": f"{OWN}:7000",
    "floating address": f"{FLOATING}:7000",
    "machine's end": "198.18.0.0:7000",
    "broadcast": "255.255.255.255:7000",
    "other tenant": f"{BOLT.address}:51820",
    "other tenant's port": f"{OWN}:20004",
}
MACHINE = Machine(
    IPv4Address(FLOATING),
    IPv4Address(OWN),
    servers=(Endpoint.parse(OUTSIDE["server"]),),
    client_networks=(ip_network("100.64.0.0/10"),),
    resolvers=(IPv4Address("10.1.0.3"),),
    apis=(Endpoint.parse("203.0.113.7:8443"),),
)
FROM_PORTS = {"Internet", "server", "client network"}
# By the sending tenant and the source: the destinations that a packet reaches.
WAYS = {
    (ACME, f"{ACME.address}:20000"): FROM_PORTS,
    (ACME, f"{ACME.address}:51820"): FROM_PORTS,
    (ACME, f"{ACME.address}:51823"): FROM_PORTS,
    (ACME, f"{ACME.address}:40000"): {"Internet", "resolver"},
    (ACME, f"{BOLT.address}:51820"): set(),
    (ACME, f"{FLOATING}:20003"): set(),
    (ACME, "198.51.100.1:40000"): set(),
    (CORE, f"{CORE.address}:51820"): FROM_PORTS,
    (CORE, f"{CORE.address}:20000"): {"resolver"},
    (CORE, f"{CORE.address}:40000"): {"resolver"},
}
HEADERS = 28  # bytes of IP and UDP
REWRITES = 300  # With anonymous maps, a few of a hundred rewrites lose a packet.
UDP_SEGMENT = 103  # udp(7)
INITIATION = b"\1".ljust(148, b"\0")
RESPONSE = b"\2\0\0\0abcd".ljust(92, b"\0")
COOKIE = b"\3".ljust(64, b"\0")
DATA = b"\4\0\0\0abcd".ljust(1000 - HEADERS, b"\0")
FORGED_DATA = DATA.replace(b"abcd", b"abce")


class Site:
    """A machine with three tenants, and one namespace for all that is beyond its uplink."""

    def __init__(self, bed: Netbed, stack: ExitStack) -> None:
        self.stack = stack
        self.machine = bed.namespace("m")
        self.outside = bed.namespace("o")
        self.inside: dict[Tenant, Namespace] = {}
        self._bed = bed
        hosts = {f"{Endpoint.parse(each).address}/24" for each in OUTSIDE.values()}
        bed.veth(self.machine, self.outside, [f"{OWN}/24", f"{FLOATING}/32"], hosts)
        self.machine.ip("route", "add", "default", "via", "192.0.2.2")
        self.outside.ip("route", "add", "default", "via", OWN)
        self.machine.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        for address in (OWN, FLOATING):  # No later packet waits for ARP.
            self.outside.run("ping", "-c1", "-W60", address)
        self.start()
        for tenant in TENANTS:
            self.connect(tenant)
        self._marker = self.listen(self.outside, 9)

    def connect(self, tenant: Tenant) -> None:
        namespace = self.inside[tenant] = self._bed.namespace(tenant.id)
        link = link_of(tenant.slot)
        self.machine.ip("-batch", "-", text="\n".join(link.machine_commands(namespace.name)))
        namespace.ip("-batch", "-", text="\n".join(link.tenant_commands()))

    def start(self) -> None:
        self.open()
        self.fit()

    def open(self) -> None:
        with self.machine.entered():
            self.table = self.stack.enter_context(closing(MachineTable()))

    def change(self, tenants: dict[int, Tenant | None]) -> dict[str, TenantBytes]:
        with self.machine.entered():
            return self.table.change(tenants)

    def repair(self) -> None:
        with self.machine.entered():
            self.table.repair()

    def tenant_elements(self) -> dict[str, list[str]]:
        """Return the elements of the sets that list tenants, as nft prints them."""
        listing = json.loads(self.machine.run("nft", "-j", "list", "table", "inet", NAME))
        found = (item.get("map") or item.get("set") for item in listing["nftables"])
        return {
            each["name"]: sorted(map(str, each.get("elem", ())))
            for each in found
            if each and each["name"] in {element.set for element in elements_of(ACME, "")}
        }

    def fit(
        self, tenants: tuple[Tenant, ...] = TENANTS, shares: Shares = MACHINE.shares
    ) -> dict[str, TenantBytes]:
        with self.machine.entered():
            return self.table.fit(MACHINE._replace(shares=shares), tenants)

    def listen(self, namespace: Namespace, port: int) -> socket.socket:
        """Open a UDP socket for both IP versions."""
        sock = self.stack.enter_context(socket_in(namespace.name, socket.AF_INET6))
        sock.bind(("", port))
        return sock

    def send(
        self, namespace: Namespace, source: str, destination: str, *messages: bytes, tail: int = 0
    ) -> None:
        """Send datagrams with any source, and return when they have arrived or were dropped.

        Each IP packet has ``tail`` more bytes after its datagram.
        """
        target = Endpoint.parse(destination)
        with socket_in(namespace.name, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, -1)  # Root can set any mark.
            for message in messages:
                packet = build_packet(Endpoint.parse(source), target, message) + bytes(tail)
                with suppress(PermissionError):  # The sender's own table has dropped it.
                    sock.sendto(packet, (str(target.address), 0))
        self.settle()

    def send_as(self, tenant: Tenant, port: int, destination: str, *messages: bytes) -> None:
        self.send(self.inside[tenant], f"{tenant.address}:{port}", destination, *messages)

    def settle(self) -> None:
        """Wait until earlier packets have left this CPU's backlog queue, once for each hop."""
        for _ in range(2):
            self._marker.sendto(b"marker", ("::1", 9))
            taken(lambda: self._marker.recv(100), "the marker")


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    freeze_rates(monkeypatch)
    cpus = os.sched_getaffinity(0)
    with netbed("mt") as bed, ExitStack() as stack:
        made = Site(bed, stack)
        stack.callback(os.sched_setaffinity, 0, cpus)
        os.sched_setaffinity(0, {min(cpus)})
        yield made


def source_of(sock: socket.socket) -> str:
    _, (address, port, *_) = sock.recvfrom(2000)
    return f"{address.removeprefix('::ffff:')}:{port}"


def test_a_tenant_reaches_only_the_listed_destinations_even_after_an_nftables_flush(
    site: Site,
) -> None:
    receivers = [
        site.listen(site.outside, 7000),
        site.listen(site.outside, 7001),
        site.listen(site.outside, 53),
        site.listen(site.machine, 7000),
        site.listen(site.machine, 20004),
        site.listen(site.inside[BOLT], 51820),
    ]

    def reached(tenant: Tenant, source: str) -> set[str]:
        for name, destination in DESTINATIONS.items():
            site.send(site.inside[tenant], source, destination, name.encode())
        return {message.decode() for sock in receivers for message in drain(sock)}

    assert {way: reached(*way) for way in WAYS} == WAYS
    site.table.keeper.is_repair_due()
    site.fit()
    assert not site.table.keeper.is_repair_due()  # Nothing was written.
    site.machine.run("nft", "flush ruleset")
    assert not any(reached(*way) for way in WAYS)
    assert site.table.keeper.is_repair_due()
    site.fit()
    site.table.close()
    assert {way: reached(*way) for way in WAYS} == WAYS
    site.machine.run("nft", "flush ruleset")  # the control
    assert reached(ACME, f"{ACME.address}:40001") == set(DESTINATIONS)


def test_a_standby_passes_counts_and_records_nothing_at_the_port_for_devices(site: Site) -> None:
    device = site.listen(site.outside, 7000)
    gateway = site.listen(site.inside[ACME], 20000)
    uplink = site.machine.ip("-brief", "address", "show", "to", FLOATING).split("@")[0]

    def exchange(response: bytes) -> tuple[list[bytes], list[bytes]]:
        site.send_as(ACME, 20000, INTERNET, response, DATA)
        site.send(site.outside, INTERNET, f"{FLOATING}:20000", INITIATION, DATA, FORGED_DATA)
        return drain(device), drain(gateway)

    assert exchange(RESPONSE) == ([RESPONSE, DATA], [INITIATION, DATA])
    counted = site.table.read_counters()
    site.machine.ip("address", "delete", f"{FLOATING}/32", "dev", uplink)
    # The neighbour goes on sending to this machine, as it does until it learns of a failover.
    site.outside.ip("route", "add", FLOATING, "via", OWN)
    assert exchange(RESPONSE.replace(b"abcd", FORGED_DATA[4:8])) == ([], [])
    assert site.table.read_counters() == counted
    site.send_as(ACME, 51820, INTERNET, INITIATION)
    assert source_of(device) == f"{OWN}:20001"
    site.machine.ip("address", "add", f"{FLOATING}/32", "dev", uplink)
    # The standby's response has opened no session for FORGED_DATA.
    assert exchange(RESPONSE) == ([RESPONSE, DATA], [INITIATION, DATA])


def test_only_a_dropped_handshake_response_records_its_clients_address(site: Site) -> None:
    def clients() -> list[str]:
        with site.machine.entered():
            return list(map(str, unanswered.read(())))

    site.send_as(ACME, 51820, OUTSIDE["private"], INITIATION, DATA)
    assert clients() == []
    for name in ("Internet", "client network", "private", "neighbour"):
        site.send_as(ACME, 20000, OUTSIDE[name], RESPONSE)
    site.fit(shares=Shares(connections=400))  # New rules keep the record.
    assert clients() == ["10.1.0.1", "192.0.2.2"]
    site.machine.run("nft", "flush ruleset")
    assert clients() == []


def test_a_tenants_exit_cannot_reach_the_api_that_the_supervisor_queries(site: Site) -> None:
    for port, passes in ((8443, False), (443, True)):
        with socket_in(site.inside[ACME].name, socket.AF_INET, socket.SOCK_STREAM) as client:
            client.setblocking(False)
            client.connect_ex(("203.0.113.7", port))
            site.settle()
        assert (site.table.read_counters()["acme"].exit_out > 0) == passes


def test_only_the_three_ports_lead_to_a_tenant(site: Site) -> None:
    ways = {f"{FLOATING}:20003": 20003, f"{OWN}:20004": 51820, f"{OWN}:20005": 51823}
    receivers = {port: site.listen(site.inside[BOLT], port) for port in (*ways.values(), 7000)}
    caller = site.listen(site.outside, 7000)

    def reached(namespace: Namespace, source: str) -> dict[str, int]:
        found = {}
        ports = (*range(20000, 20009), *receivers)
        for address, port in itertools.product((OWN, FLOATING, BOLT.address), ports):
            destination = f"{address}:{port}"
            site.send(namespace, source, destination, INITIATION)
            for inner, sock in receivers.items():
                if drain(sock):
                    found[destination] = inner
        return found

    assert reached(site.machine, f"{OWN}:7000") == {}
    for source in (INTERNET, OUTSIDE["client network"]):
        assert reached(site.outside, source) == ways
        for outer, inner in ways.items():
            site.send_as(BOLT, inner, source, RESPONSE)
            assert source_of(caller) == outer

    site.send(site.outside, OUTSIDE["private"], f"{OWN}:20004", INITIATION)
    for tenant in TENANTS:
        site.send_as(tenant, 51820, OUTSIDE["private"], tenant.id.encode())
    assert drain(caller) == [], "a forged source opens no way"


def test_a_link_carries_neither_ipv6_nor_arp(site: Site) -> None:
    inside = site.inside[ACME]
    link = link_of(ACME.slot).name
    site.machine.ip("address", "add", "2001:db8::1/64", "dev", link, "nodad")
    inside.ip("address", "add", "2001:db8::2/64", "dev", "eth0", "nodad")
    receiver = site.listen(site.machine, 7000)
    sender = site.listen(inside, 51820)
    arp = site.stack.enter_context(socket_in(inside.name, socket.AF_PACKET))
    arp.bind(("eth0", 0x0806))
    request = bytes.fromhex("0001 0800 06 04 0001" + HARDWARE_ADDRESS.replace(":", ""))
    request += ACME.address.packed + bytes(6) + MACHINE.own_address.packed

    def count_arrivals() -> tuple[int, int]:
        sender.sendto(b"hello", ("2001:db8::1", 7000))
        arp.sendto(request, ("eth0", 0x0806, 0, 0, b"\xff" * 6))
        site.settle()
        return len(drain(receiver)), len(drain(arp))

    assert count_arrivals() == (0, 0)
    with site.machine.entered():  # the control
        site.table.remove()
    site.machine.ip("link", "set", link, "arp", "on")
    assert count_arrivals() == (1, 1)


def test_a_flood_is_rate_limited_per_tenant_and_port(site: Site) -> None:
    site.fit(shares=Shares(packets_per_s=20))
    outside = site.listen(site.outside, 7000)
    for tenant in (ACME, BOLT):
        for port in (20000 + 3 * tenant.slot, 51820, 51823, 40000):
            inside = site.listen(site.inside[tenant], port)
            site.send_as(tenant, port, INTERNET, *[RESPONSE] * 50)
            outer = source_of(outside)
            assert 1 + len(drain(outside)) == 20
            site.send(site.outside, INTERNET, outer, *[INITIATION] * 50)
            assert len(drain(inside)) == 20
            # Unknown senders have not used up the sessions' rate limit. The exit has no limit.
            site.send(site.outside, INTERNET, outer, *[DATA] * 50)
            assert len(drain(inside)) == (0 if port == 40000 else 20)

    site.fit(shares=Shares(megabits_per_s=1))
    before = site.table.read_counters()
    site.send_as(ACME, 40000, INTERNET, *[DATA] * 10_000)
    site.send_as(BOLT, 40000, INTERNET, *[DATA] * 100)
    after = site.table.read_counters()
    assert 100_000 < after["acme"].exit_out - before["acme"].exit_out < 10_000_000
    assert after["bolt"].exit_out - before["bolt"].exit_out == 100_000


def test_unknown_senders_starve_neither_each_other_nor_the_control_tunnel(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine_rules, "NO_SESSION_PACKETS_PER_S", 5, raising=False)
    site.fit(shares=Shares(packets_per_s=20))
    sources = (f"198.51.100.{number}:7000" for number in itertools.count(1))
    ways = {20000: f"{FLOATING}:20000", 51820: f"{OWN}:20001", 51823: f"{OWN}:20002"}
    receivers = {port: site.listen(site.inside[ACME], port) for port in ways}
    for inner, outer in ways.items():
        for expected in (5, 5, 5, 5, 0):
            site.send(site.outside, next(sources), outer, *[INITIATION] * 30)
            assert len(drain(receivers[inner])) == expected

    inside = receivers[51823]
    outer = ways[51823]
    server = OUTSIDE["server"]
    site.send_as(ACME, 20000, INTERNET, RESPONSE)
    site.send(site.outside, server, outer, DATA)
    assert drain(inside) == [], "a device's index is worth nothing at another port"
    site.send_as(ACME, 51823, server, b"\1\0\0\0abcd".ljust(148, b"\0"))
    response = b"\2\0\0\0wxyzabcd".ljust(92, b"\0")
    site.send(site.outside, server, outer, response, FORGED_DATA, DATA)
    assert drain(inside) == [response, DATA]


def test_a_tenant_has_a_share_of_the_probes_that_a_server_takes_from_the_machine(
    site: Site,
) -> None:
    with site.machine.entered():
        site.table.fit(MACHINE._replace(servers=(Endpoint.parse(INTERNET),)), TENANTS)
    server = site.listen(site.outside, 7000)
    probe = nat_probe.probe(b"key", bytes(nat_probe.NONCE_BYTES))
    for tenant, port in itertools.product((ACME, BOLT), (40000, 51820)):
        site.send_as(tenant, port, INTERNET, *[probe] * 80, DATA)
        assert drain(server) == [*[probe] * 50, DATA]


@pytest.mark.parametrize("handshake", [INITIATION, RESPONSE], ids=["initiation", "response"])
def test_a_tenant_has_a_share_of_the_handshakes_that_a_busy_server_takes_from_the_machine(
    site: Site, handshake: bytes
) -> None:
    with site.machine.entered():
        site.table.fit(MACHINE._replace(servers=(Endpoint.parse(INTERNET),)), TENANTS)
    server = site.listen(site.outside, 7000)
    with_cookie = handshake[:-1] + b"\1"
    for tenant, port in itertools.product((ACME, BOLT), (40000, 51823)):
        site.send_as(tenant, port, INTERNET, *[with_cookie] * 20, handshake)
        assert drain(server) == [with_cookie, with_cookie, handshake]


def test_a_tenant_gets_only_its_share_of_connections_and_fragments(site: Site) -> None:
    site.fit(shares=Shares(connections=40))
    outside = site.listen(site.outside, 7000)
    for tenant in (ACME, BOLT):
        for port in range(40000, 40100):
            site.send_as(tenant, port, INTERNET, b"new")
        assert len(drain(outside)) == 10  # a quarter of the share for one destination
        site.send_as(tenant, 40000, INTERNET, b"old")
        site.send_as(tenant, 51820, INTERNET, b"tunnel")
        assert drain(outside) == [b"old", b"tunnel"]

        sender = site.listen(site.inside[tenant], 51820)
        whole = 0
        for _ in range(FRAGMENT_BURST):
            sender.sendto(bytes(2000), ("::ffff:203.0.113.7", 7000))
            site.settle()
            whole += len(drain(outside))
        assert whole == FRAGMENT_BURST // 2


def test_the_status_notes_a_used_up_quota_of_the_machine_for_its_tenant_only(site: Site) -> None:
    site.fit(shares=Shares(connections=40))
    site.listen(site.outside, 7000)
    site.send_as(ACME, 40000, INTERNET, b"new")
    for port in range(40000, 40020):
        site.send_as(BOLT, port, INTERNET, b"new")
    machine = gateway_machine.GatewayMachine()
    machine.give_list(gateway_machine.tenant(each.slot) for each in TENANTS)
    machine.overview.set_quota_notes(site.table.read_quota_notes())
    shown = machine.overview.status([])
    acme, bolt, core = shown.tenants
    [note] = bolt.notes
    assert "to 203.0.113.7 are dropped" in note.what
    assert acme.notes == core.notes == ()
    assert shown.is_healthy


def test_usage_counters_are_exact_and_an_unknown_sender_adds_only_to_other_bytes(
    site: Site,
) -> None:
    outside = site.listen(site.outside, 7000)
    gateway = site.listen(site.inside[ACME], 20000)
    site.listen(site.inside[ACME], 40000)
    start = site.table.read_counters()
    site.send_as(ACME, 40000, INTERNET, DATA)
    exit_port = source_of(outside)
    site.send(site.outside, INTERNET, exit_port, DATA, DATA)
    site.send_as(ACME, 20000, INTERNET, RESPONSE, DATA)
    for port in range(3):  # A device gains nothing by changing its endpoint.
        site.send(site.outside, f"203.0.113.7:{8000 + port}", f"{FLOATING}:20000", DATA)

    unknown_sender = "198.51.100.1:7000"
    site.send(site.outside, unknown_sender, exit_port, DATA)
    site.send(
        site.outside, unknown_sender, f"{FLOATING}:20000", FORGED_DATA, INITIATION, INITIATION * 2
    )
    site.send(site.outside, unknown_sender, f"{FLOATING}:20003", DATA)
    site.send_as(ACME, 20000, unknown_sender, COOKIE)
    assert drain(gateway) == [DATA, DATA, DATA, INITIATION]
    counted = TenantBytes(
        start["acme"].epoch, 3000, 1120, exit_in=2000, exit_out=1000, other_in=176, other_out=92
    )
    assert site.table.read_counters() == start | {"acme": counted}

    site.inside[ACME].run("nft", "flush ruleset")
    site.table.close()
    site.start()
    assert site.fit((BOLT, CORE)) == {"acme": counted}
    assert "acme" not in site.machine.run("nft", "list", "table", "inet", NAME)
    site.fit()
    assert site.table.read_counters()["acme"].epoch != counted.epoch
    assert site.table.read_counters()["bolt"] == start["bolt"]


def test_the_data_and_control_ports_and_dns_are_counted(site: Site) -> None:
    for port, destination in ((51820, INTERNET), (51823, INTERNET), (40000, OUTSIDE["resolver"])):
        site.listen(site.inside[CORE], port)
        with site.listen(site.outside, Endpoint.parse(destination).port) as outside:
            site.send_as(CORE, port, destination, DATA)
            site.send(site.outside, destination, source_of(outside), DATA, DATA)
    counted = site.table.read_counters()["core"]
    assert counted == TenantBytes(counted.epoch, other_in=6000, other_out=3000, host_out=1000)

    with site.listen(site.outside, Endpoint.parse(INTERNET).port) as outside:
        site.send_as(CORE, 51820, INTERNET, RESPONSE)
        site.send(site.outside, INTERNET, source_of(outside), DATA, FORGED_DATA)
    assert site.table.read_counters()["core"].host_in == 1000  # only the packet of a session


def test_bytes_appended_to_a_handshake_or_cookie_do_not_evade_accounting(site: Site) -> None:
    gateway = site.listen(site.inside[ACME], 20000)
    site.listen(site.outside, 7000)
    site.send(site.outside, INTERNET, f"{FLOATING}:20000", INITIATION, tail=1000)
    site.send(site.inside[ACME], f"{ACME.address}:20000", INTERNET, COOKIE, tail=1000)
    counted = site.table.read_counters()["acme"].gateway_out
    assert (drain(gateway), counted) == ([], HEADERS + len(COOKIE) + 1000)


def test_each_segment_of_an_offloaded_packet_is_limited_and_counted(site: Site) -> None:
    site.fit(shares=Shares(packets_per_s=20))
    outside = site.listen(site.outside, 7000)
    sender = site.listen(site.inside[ACME], 40000)
    sender.setsockopt(socket.SOL_UDP, UDP_SEGMENT, 1)
    site.inside[ACME].ip("link", "set", "eth0", "gso_max_segs", "1000", "gso_max_size", "65536")
    sender.sendto(bytes(60), ("::ffff:203.0.113.7", 7000))
    site.settle()
    counted = site.table.read_counters()["acme"].exit_out
    assert (len(drain(outside)), counted) == (20, 20 * (HEADERS + 1))


def test_a_tenant_sends_icmp_errors_only_about_its_own_connections(site: Site) -> None:
    server = site.stack.enter_context(socket_in(site.outside.name, socket.AF_INET))
    server.bind(("203.0.113.7", 7000))
    site.send_as(BOLT, 40000, INTERNET, b"request")
    server.connect(server.recvfrom(100)[1])
    quoted = build_packet(Endpoint.parse(INTERNET), Endpoint(BOLT.address, 40000), b"")
    port_unreachable = struct.Struct("!BBH4x")
    checksum = internet_checksum(port_unreachable.pack(3, 3, 0) + quoted)
    error = port_unreachable.pack(3, 3, checksum) + quoted
    for tenant in (ACME, BOLT):
        name = site.inside[tenant].name
        with socket_in(name, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as sock:
            sock.sendto(error, ("203.0.113.7", 0))
        site.settle()
        is_broken = server.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0
        assert is_broken == (tenant == BOLT)


def test_the_next_tenant_in_a_slot_inherits_no_connection(site: Site, tmp_path: Path) -> None:
    """A compromised server can give a signed tenant's slot to its own, even under the same ID."""
    server = site.listen(site.outside, 7000)
    sources = {}
    for tenant in (ACME, BOLT):
        site.send_as(tenant, 40000, INTERNET, b"request")
        sources[tenant] = source_of(server)
    bystander = site.listen(site.inside[BOLT], 40000)
    prefix = f"{site.machine.name}-"
    config = Mock(SharedGatewayConfig, directory=tmp_path, netns_prefix=prefix)
    config.configure_mock(first_uid=65536, launcher="processes")
    slots = Slots(config)
    with site.machine.entered():
        slots.disconnect(ACME.slot)
        site.stack.callback(slots.remove, [ACME.slot])
        slots.create(ACME.slot, Worker(ACME.slot, ACME.slot))
    with socket_in(f"{prefix}{ACME.slot}", socket.AF_INET) as attacker:
        attacker.bind(("", 40000))
        for source in sources.values():
            site.send(site.outside, INTERNET, source, b"secret")
        assert drain(bystander) == [b"secret"]
        assert drain(attacker) == []


def test_sessions_survive_an_nftables_flush_and_the_counters_get_a_new_epoch(site: Site) -> None:
    gateway = site.listen(site.inside[ACME], 20000)
    site.send_as(ACME, 20000, INTERNET, RESPONSE)
    before = site.table.read_counters()["acme"]
    site.machine.run("nft", "flush ruleset")
    assert site.table.read_counters() == {}
    site.fit()
    site.send(site.outside, INTERNET, f"{FLOATING}:20000", DATA)
    assert drain(gateway) == [DATA]
    assert site.table.read_counters()["acme"].epoch != before.epoch


@pytest.mark.parametrize(
    ("codes", "is_recreated"),
    [([errno.ETIMEDOUT], False), ([errno.EINVAL], False), ([errno.EINVAL] * 2, True)],
)
def test_a_failed_run_of_nft_loses_no_session_and_no_counter(
    site: Site, codes: list[int], is_recreated: bool
) -> None:
    gateway = site.listen(site.inside[ACME], 20000)
    site.send_as(ACME, 20000, INTERNET, RESPONSE)
    site.send_as(CORE, 51820, INTERNET, DATA)
    before = site.table.read_counters()
    site.table.close()
    site.open()  # Its first change writes the whole table.
    runs = *(NetworkError("nft", code) for code in codes), DEFAULT
    with patch.object(site.table, "_run_nft", wraps=site.table._run_nft, side_effect=runs):
        assert site.fit((ACME, BOLT)) == {"core": before.pop("core")}
    assert site.table.read_counters() == before
    site.send(site.outside, INTERNET, f"{FLOATING}:20000", DATA, FORGED_DATA)
    # A new table cannot tell a session's data from forged data, and leaves that to WireGuard.
    assert drain(gateway) == ([DATA, FORGED_DATA] if is_recreated else [DATA])


def test_random_changes_run_no_nft_and_end_with_the_elements_that_nft_would_write(
    site: Site,
) -> None:
    chance = random.Random(1)
    tenants = {tenant.slot: tenant for tenant in TENANTS}
    with patch.object(site.table, "_run_nft", side_effect=AssertionError):
        for _ in range(200):
            slot = chance.choice((0, 1, 2, LOW_SLOTS - 1, LOW_SLOTS, SLOTS - 1))
            old = tenants.pop(slot, None)
            new = Tenant(f"{slot}{chance.choice('ab')}", slot, has_exit=chance.random() < 0.5)
            if chance.random() < 0.7:
                tenants[slot] = new
            before = site.table.read_counters()
            ended = site.change({slot: tenants.get(slot)})
            after = site.table.read_counters()
            assert after.keys() == {tenant.id for tenant in tenants.values()}
            assert ended == ({old.id: before[old.id]} if old and old.id not in after else {})
            assert all(before[key] == after[key] for key in before.keys() & after.keys())
        site.machine.run("nft", f"add chain inet {NAME} harmless")
        site.repair()  # It compares all elements, and finds no difference.
    changed = site.tenant_elements()
    site.table.close()
    site.open()
    site.fit(tuple(tenants.values()))
    assert site.tenant_elements() == changed


def test_a_tenant_in_a_high_slot_is_served_and_loses_its_exit_at_once(site: Site) -> None:
    last = Tenant("last", SLOTS - 1, has_exit=True)
    site.change({last.slot: last})
    site.connect(last)
    gateway = site.listen(site.inside[last], 19997)
    outside = site.listen(site.outside, 7000)
    site.send(site.outside, INTERNET, f"{FLOATING}:19997", INITIATION)
    assert drain(gateway) == [INITIATION]
    site.send_as(last, 51823, INTERNET, b"control")
    assert source_of(outside) == f"{OWN}:19999"
    for has_exit in (True, False):
        site.change({last.slot: last._replace(has_exit=has_exit)})
        site.send_as(last, 40000, INTERNET, b"exit")
        assert drain(outside) == [b"exit"] * has_exit
    assert site.change({last.slot: None})["last"].exit_out == HEADERS + len(b"exit")


@pytest.mark.parametrize(
    "tampering",
    [
        f"add element inet {NAME} exit_tenants {{ {CORE.address} }}",
        f"flush set inet {NAME} tenant_ports",
        f"flush map inet {NAME} exit_out_counters",
    ],
)
@pytest.mark.parametrize("changed", [None, BOLT], ids=["idle", "before a change"])
def test_tampering_with_the_tenants_elements_is_repaired(
    site: Site, tampering: str, changed: Tenant | None
) -> None:
    site.repair()
    intact = site.tenant_elements()
    site.machine.run("nft", tampering)
    if changed:
        for has_exit in (False, True):
            site.change({changed.slot: changed._replace(has_exit=has_exit)})
    site.repair()
    assert site.tenant_elements() == intact


def test_a_change_after_a_flush_writes_the_whole_table(site: Site) -> None:
    site.machine.run("nft", "flush ruleset")
    site.change({CORE.slot: None})
    assert site.table.read_counters().keys() == {"acme", "bolt"}


def test_a_full_table_is_repaired_after_a_flush_and_its_changes_cost_no_more(site: Site) -> None:
    def work() -> tuple[int, int]:
        site.repair()  # It compares the table, because nft has written it.
        site.change({CORE.slot: None})
        return count_calls(lambda: site.change({CORE.slot: CORE})), count_calls(site.repair)

    few = work()
    further = (Tenant(f"t{slot}", slot, has_exit=True) for slot in range(len(TENANTS), SLOTS))
    site.table.close()
    site.open()
    site.fit((*TENANTS, *further))
    site.machine.run("nft", "flush ruleset")
    site.repair()
    assert len(site.table.read_counters()) == SLOTS
    assert all(full < 1.2 * small for small, full in zip(few, work(), strict=True))
    assert site.change({CORE.slot: CORE._replace(id="next")}).keys() == {"core"}
    gateway = site.listen(site.inside[ACME], ports_of(ACME.slot).devices)
    site.send(site.outside, INTERNET, f"{FLOATING}:20000", INITIATION)
    assert drain(gateway) == [INITIATION]


def test_no_rule_has_an_anonymous_map(site: Site) -> None:
    """Such a map loses packets when its rule is replaced. The drill below shows that."""
    ruleset = site.machine.run("nft", "list ruleset")
    assert "map @" in ruleset
    assert "map {" not in ruleset


@pytest.mark.drill
def test_a_tenant_loses_no_packet_while_another_is_added_and_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Packets and rewrites race only on two CPUs, and the fixture ``site`` allows only one."""
    # The test makes one handshake, and an emulated machine needs longer than a session lasts.
    monkeypatch.setattr(machine_rules, "SESSION_S", 3600)
    unlimited = Shares(megabits_per_s=10_000, packets_per_s=1_000_000)
    with netbed("mt") as bed, ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        site = Site(bed, stack)
        site.fit(shares=unlimited)
        site.send_as(ACME, 20000, INTERNET, RESPONSE)
        device = site.listen(site.outside, 7001)
        gateway = site.listen(site.inside[ACME], 20000)
        device.settimeout(TIMEOUT_S)
        gateway.settimeout(TIMEOUT_S)

        def rewrite() -> None:
            for number in range(REWRITES):
                # Each round changes elements, and then writes new rules.
                shares = unlimited._replace(connections=1000 + number % 2)
                site.fit(TENANTS if number % 2 else (ACME, BOLT), shares)

        rewriting = pool.submit(rewrite)
        while not rewriting.done():
            device.sendto(DATA, (f"::ffff:{FLOATING}", 20000))
            assert gateway.recv(2000) == DATA
            gateway.sendto(DATA, ("::ffff:203.0.113.7", 7001))
            assert device.recv(2000) == DATA
        rewriting.result()


def test_replies_to_the_exit_never_reach_the_machine_during_a_flush(site: Site) -> None:
    outside = site.listen(site.outside, 7000)
    client = site.listen(site.inside[ACME], 40000)
    site.send_as(ACME, 40000, INTERNET, b"request")
    exit_port = source_of(outside)
    machine = site.listen(site.machine, Endpoint.parse(exit_port).port)
    site.machine.run("nft", "flush ruleset")
    site.send(site.outside, INTERNET, exit_port, b"during")
    site.fit()
    site.send(site.outside, INTERNET, exit_port, b"after")
    assert drain(machine) == []
    assert drain(client) == [b"after"]


@pytest.mark.parametrize("kind", ["nud permanent", "nud noarp extern_learn"])
def test_a_namespace_with_too_many_neighbour_table_entries_is_detected(
    site: Site, kind: str
) -> None:
    # Such entries take no space from the other namespaces of the machine that runs this test.
    lines = (
        f"neighbour add {network[number]} lladdr {HARDWARE_ADDRESS} dev eth0 {kind}"
        for network in map(ip_network, ("10.9.0.0/16", "2001:db8::/64"))
        for number in range(neighbours.SHARE // 2)
    )
    site.inside[ACME].ip("-batch", "-", text="\n".join(lines))
    for tenant, namespace in site.inside.items():
        with namespace.entered():
            assert neighbours.count_all() > neighbours.SHARE
            assert neighbours.exceeds_share(None) == (tenant == ACME)


def test_too_many_neighbours_on_a_hand_off_are_deleted_and_do_not_count(site: Site) -> None:
    """Any host on that link can cause them."""
    namespace = site.inside[ACME]
    namespace.ip("link", "add", "handoff", "index", str(handoff_link.INDEX), "up", "type", "veth")
    namespace.ip("link", "add", "own", "up", "type", "veth")

    def add(link: str, numbers: range) -> None:
        lines = (
            f"neighbour add 172.20.{number >> 8}.{number & 255} lladdr {HARDWARE_ADDRESS}"
            f" dev {link} nud permanent"
            for number in numbers
        )
        namespace.ip("-batch", "-", text="\n".join(lines))

    def inspect(index: int | None = handoff_link.INDEX) -> tuple[bool, int]:
        """Return the verdict, and the number of entries that are left on the hand-off."""
        with namespace.entered():
            verdict = neighbours.exceeds_share(index)
        return verdict, len(namespace.ip("-4", "neighbour", "show", "dev", "handoff").splitlines())

    too_many = range(1, neighbours.SHARE + 2)
    add("handoff", too_many[:100])
    assert inspect() == (False, 100)
    add("handoff", too_many[100:])
    assert inspect(None) == (True, len(too_many)), "a tenant without a hand-off has made the link"
    assert inspect() == (False, 0)
    for link in "handoff", "own":
        add(link, too_many)
    assert inspect() == (True, len(too_many)), "no deletion, which could fail, delays the verdict"
