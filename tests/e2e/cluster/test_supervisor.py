"""A supervisor with a real control interface.

agent ns  192.0.2.11 ---- veth ---- 192.0.2.1  server ns
agent     fd77:...:a  == WireGuard ==  fd77:...:s   port 4342, bound to the interface
"""

import ipaddress
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.backends import destroy_interface, interface_indexes
from support.builders.tables import key, request
from support.netns import Netbed, netbed, paused
from support.processes.supervisor import Server
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import Endpoint, control_address
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapReply
from wgmap.protocol import nat_probe
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.runtime.state_dir import CONTROL_KEY, load_key, make_keys

pytestmark = [
    pytest.mark.real_starts,
    pytest.mark.netns,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root and network namespaces"),
]
PREFIX = ipaddress.IPv6Network("fd77:676d:6170::/64")


class Site:
    """A server and an agent with a tunnel between them."""

    def __init__(self, bed: Netbed, directory: Path) -> None:
        self.bed = bed
        self.server_ns = bed.namespace("s")
        self.agent_ns = bed.namespace("a")
        ends = ["192.0.2.1/24", "2001:db8::1/64"], ["192.0.2.11/24", "2001:db8::2/64"]
        bed.veth(self.server_ns, self.agent_ns, *ends)
        self.interface = bed.name("sc")
        self.agent_interface = bed.name("ac")
        state = directory / "state"
        make_keys(state)
        self.key = load_key(state, CONTROL_KEY)
        self.agent_key = PrivateKey.generate()
        self.address = str(PREFIX[1])
        self.agent_address = str(control_address(PREFIX, self.agent_key.public))
        (state / "a1").write_text(self.agent_address)
        self._start_agent(directory)
        self.server = Server(
            directory,
            f'interface = "{self.interface}"\n',
            ("ip", "netns", "exec", self.server_ns.name),
        )
        self.name = "ms1"
        self.logs = [directory / "log"]
        bed.hosts.append(self)

    def state(self) -> str:
        """Describe the server for a failure report."""
        return f"processes {self.server.pids()}"

    def _start_agent(self, directory: Path) -> None:
        secret = directory / "agent.key"
        secret.touch(mode=0o600)
        secret.write_text(self.agent_key.encode())
        name = self.agent_interface
        self.bed.popen(self.agent_ns, "wireguard-go", "-f", name)
        wait_until(lambda: name in self.agent_ns.ip("-br", "link"), f"{name} is there")
        wait_until(Path(f"/var/run/wireguard/{name}.sock").exists, "its socket is there")
        self.agent_ns.run("wg", "set", name, "private-key", str(secret))
        self.agent_ns.ip("addr", "add", f"{self.agent_address}/64", "dev", name, "nodad")
        self.agent_ns.ip("link", "set", name, "up")

    def join(self) -> None:
        """Add each end as the other's WireGuard peer, as the replica and the agent do."""
        self.agent_ns.run(
            "wg",
            "set",
            self.agent_interface,
            "peer",
            str(self.key.public),
            "remove",
        )
        self.server_ns.run(
            "wg",
            "set",
            self.interface,
            "peer",
            str(self.agent_key.public),
            "allowed-ips",
            f"{self.agent_address}/128",
        )
        self.agent_ns.run(
            "wg",
            "set",
            self.agent_interface,
            "peer",
            str(self.key.public),
            "allowed-ips",
            f"{self.address}/128",
            "endpoint",
            "192.0.2.1:51822",
        )

    def asks(self) -> bool:
        with self.agent_ns.entered():
            sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        with sock:
            sock.bind((self.agent_address, 0))
            sock.settimeout(0.3)
            sock.sendto(request("10.66.2.1/32"), (self.address, 4342))
            try:
                reply = decode(sock.recv(4096))
            except TimeoutError:
                return False
        assert isinstance(reply, MapReply)
        return reply.records[0].locators[0].key == key("a2")

    def probe(
        self, own: str, server: str, key: PublicKey, wait_s: float = TIMEOUT_S
    ) -> nat_probe.Reflection | None:
        """Send a NAT probe from the data port at ``own``, and return the server's answer."""
        with self.agent_ns.entered():
            sock = socket.socket(
                socket.AF_INET6 if ":" in own else socket.AF_INET, socket.SOCK_DGRAM
            )
        with sock:
            sock.bind((own, 51820))
            sock.connect((server, 51822))  # Accept an answer only from that address.
            sock.settimeout(wait_s)
            sock.send(nat_probe.probe(nat_probe.mac_key(key), b"twelve bytes"))
            return nat_probe.read(sock.recv(4096), b"twelve bytes")

    def forge(self, port: int) -> socket.socket:
        """Send a lookup over the underlay, outside the tunnel, from the agent's control address."""
        with self.agent_ns.entered():
            sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        sock.bind((self.agent_address, 0))
        sock.settimeout(0.5)
        sock.sendto(request("10.66.2.1/32"), (self.address, port))
        return sock


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with netbed("rs") as bed:
        site = Site(bed, tmp_path)
        try:
            site.server.ready()
            site.join()
            yield site
        finally:
            site.server.close()


def test_the_map_service_is_reached_through_the_tunnel_and_survives_its_interface(
    site: Site,
) -> None:
    wait_until(site.asks, "answers through the tunnel")
    before = site.server.pids()
    destroy_interface(site.server_ns, site.interface)
    wait_until(lambda: site.interface in site.server_ns.ip("-br", "link"), "it is recreated")
    wait_until(lambda: site.address in site.server_ns.ip("-br", "addr"), "and set up")
    wait_until(lambda: "UP" in site.server_ns.ip("link", "show", site.interface), "and up")
    site.join()
    wait_until(site.asks, "answers again")
    assert site.server.pids() == before


def test_nat_probes_are_answered_beside_wireguard(site: Site) -> None:
    site.server_ns.ip("addr", "add", "192.0.2.7/24", "dev", f"{site.bed.name('v')}0")
    own = {"192.0.2.1": "192.0.2.11", "192.0.2.7": "192.0.2.11", "2001:db8::1": "2001:db8::2"}
    for server, agent in own.items():
        seen = site.probe(agent, server, site.key.public)
        assert seen is not None
        assert seen.endpoint == Endpoint(ipaddress.ip_address(agent), 51820)
        assert abs(seen.time - time.clock_gettime(time.CLOCK_REALTIME)) < TIMEOUT_S
    with pytest.raises(TimeoutError):
        site.probe("192.0.2.11", "192.0.2.1", site.agent_key.public, wait_s=1.0)
    wait_until(site.asks, "WireGuard has the port as before")


@pytest.mark.guarantee
def test_the_tunnel_outlives_the_server_and_does_not_hold_its_lock(site: Site) -> None:
    wait_until(site.asks, "answers")
    before = interface_indexes(site.server_ns, site.interface)
    site.server.process.terminate()
    assert site.server.process.wait(TIMEOUT_S) == 0
    assert interface_indexes(site.server_ns, site.interface) == before
    site.server.process = site.server.start()
    site.server.told(b"STOPPING=1")  # from the previous process
    site.server.ready()
    wait_until(site.asks, "answers through the existing tunnel")
    assert interface_indexes(site.server_ns, site.interface) == before


@pytest.mark.guarantee
def test_the_underlay_does_not_reach_the_map_service(site: Site) -> None:
    wait_until(site.asks, "answers")
    site.agent_ns.ip("link", "set", site.agent_interface, "down")
    underlay = site.bed.name("v")
    site.agent_ns.ip("addr", "add", f"{site.agent_address}/128", "dev", f"{underlay}1", "nodad")
    site.agent_ns.ip("route", "replace", f"{site.address}/128", "via", "2001:db8::1")
    assert "2001:db8::1" in site.agent_ns.ip("-6", "route", "get", site.address)
    with site.server_ns.entered():
        unbound = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    # Without the rules the kernel accepts such packets. Binding to the interface keeps them out.
    with unbound, paused(site.server.process.pid):
        site.server_ns.run("nft", "flush ruleset")
        unbound.bind((site.address, 4999))
        unbound.settimeout(TIMEOUT_S)
        site.forge(4999).close()
        assert unbound.recv(4096) == request("10.66.2.1/32")
        with site.forge(4342) as forged, pytest.raises(TimeoutError):
            forged.recv(4096)


@pytest.mark.guarantee
@pytest.mark.slow
def test_an_nftables_flush_just_before_shutdown_is_repaired(site: Site) -> None:
    tables = site.server_ns.run("nft", "list tables").splitlines()
    assert tables
    process = site.server.process
    with paused(process.pid):
        site.server_ns.run("nft", "flush ruleset")
        process.terminate()  # The server finds the flush and this signal together.
    assert process.wait(TIMEOUT_S) == 0
    assert sorted(site.server_ns.run("nft", "list tables").splitlines()) == sorted(tables)
