"""The module ``wgmap.rollout.firewall`` on the real ufw and firewalld, judged by real packets."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from support.connections import drain
from support.netns import Netbed, netbed
from support.processes import firewalls
from support.processes.ansible import PROGRAMS, REPOSITORY, needs_ansible
from support.waiting import wait_until
from wgmap_chaos.lab.namespace import socket_in

pytestmark = [
    pytest.mark.netns,
    pytest.mark.slow,
    needs_ansible,
    pytest.mark.skipif(not firewalls.ROOT.exists(), reason="needs scripts/setup.sh firewalls"),
]
MODULE = REPOSITORY / "deploy/ansible/plugins/modules/firewall.py"
VRRP = 112


class Probe(NamedTuple):
    """A test packet: a UDP datagram, or a VRRP packet if it has no port."""

    source: str
    destination: str
    port: int = 0


# The machine is .1 in the networks 10.0.N.0/24: 0 is outside, 1 on wgm-ctl, and 2 on wgmap-t7.
PROBES = {
    "public": Probe("10.0.0.3", "10.0.0.1", 51822),
    "public over IPv6": Probe("fd00::2", "fd00::1", 51822),
    "listed source": Probe("10.0.0.2", "10.0.0.1", 8443),
    "other source": Probe("10.0.0.3", "10.0.0.1", 8443),
    "operator's": Probe("10.0.0.2", "10.0.0.1", 9342),
    "listed VRRP": Probe("10.0.0.2", "10.0.0.1"),
    "other VRRP": Probe("10.0.0.3", "10.0.0.1"),
    "input": Probe("10.0.1.2", "10.0.1.1", 7),
    "to control": Probe("10.0.0.2", "10.0.1.2", 7),
    "to tenant": Probe("10.0.0.2", "10.0.2.2", 7),
    "from tenant": Probe("10.0.2.2", "10.0.0.2", 8),
    "tenant's input": Probe("10.0.2.2", "10.0.2.1", 7),
}
SERVER: list[dict[str, Any]] = [
    {"port": 51822, "protocol": "udp"},
    {"port": 8443, "protocol": "udp", "sources": ["10.0.0.2/32", "fd00::/64", "localhost"]},
    {"port": 9342, "protocol": "udp", "sources": ["10.0.0.2"]},
    {"port": 7, "protocol": "udp", "sources": []},
    {"protocol": "vrrp", "sources": ["10.0.0.2"]},
    {"interface": "wgm-ctl"},
    {"interface": "wgmap-t+", "forward": True},
]
_RICH = 'rule family="ipv4" source address="10.0.0.2" port port="9342" protocol="udp" accept'
OPERATORS_RULE = {
    "ufw": "ufw allow from 10.0.0.2 to any port 9342 proto udp",
    "firewalld": f"firewall-cmd --add-rich-rule='{_RICH}'",
}


class Router:
    """A machine with a firewall between three networks."""

    def __init__(self, bed: Netbed, kind: str, stack: ExitStack, directory: Path) -> None:
        self._directory = directory
        machine = bed.namespace("fw")
        machine.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        self._namespaces: dict[str, str] = {}
        for number, interface in enumerate(("eth0", "wgm-ctl", "wgmap-t7")):
            neighbour = bed.namespace(f"n{number}")
            near = [f"10.0.{number}.1/24", f"fd0{number}::1/64"]
            far = [f"10.0.{number}.2/24", f"10.0.{number}.3/24", f"fd0{number}::2/64"]
            machine.ip(
                "link", "add", interface, "type", "veth", "peer", "up0", "netns", neighbour.name
            )
            for namespace, end, addresses in ((machine, interface, near), (neighbour, "up0", far)):
                namespace.ip("link", "set", end, "up")
                for address in addresses:
                    namespace.ip("address", "add", address, "dev", end)
                    self._namespaces[address.partition("/")[0]] = namespace.name
            neighbour.ip("route", "add", "default", "via", f"10.0.{number}.1")
        self.shell = stack.enter_context(firewalls.running(kind, machine.name))
        self.shell("mount -t tmpfs tmpfs /var/lib")

    def module(self, owner: str, rules: list[dict[str, Any]], **options: bool) -> dict[str, Any]:
        """Run the module as Ansible does, and return its result."""
        arguments = self._directory / "arguments"
        result = self._directory / "result"
        values = {"owner": owner, "rules": rules} | options
        arguments.write_text(json.dumps({"ANSIBLE_MODULE_ARGS": values}))
        self.shell(f"{PROGRAMS}/python {MODULE} {arguments} > {result} || test -s {result}")
        return dict(json.loads(result.read_text()))

    def changes(self, owner: str, rules: list[dict[str, Any]], **options: bool) -> bool:
        result = self.module(owner, rules, **options)
        assert not result.get("failed"), result
        return bool(result["changed"])

    def assert_passes_only(self, *expected: str) -> None:
        """Send all probes in rounds, and assert that exactly the expected ones get through."""
        with ExitStack() as stack:

            def bound(address: str, probe: Probe, port: int) -> socket.socket:
                family = socket.AF_INET6 if ":" in address else socket.AF_INET
                kind = (socket.SOCK_DGRAM, 0) if probe.port else (socket.SOCK_RAW, VRRP)
                sock = stack.enter_context(socket_in(self._namespaces[address], family, *kind))
                sock.bind((address, port))
                return sock

            senders = {name: bound(probe.source, probe, 0) for name, probe in PROBES.items()}
            ends = {(probe.destination, probe.port): probe for probe in PROBES.values()}
            receivers = [bound(address, probe, port) for (address, port), probe in ends.items()]
            arrived: set[str] = set()

            def have_arrived() -> bool:
                for name, probe in PROBES.items():
                    senders[name].sendto(f"\n{name}".encode(), (probe.destination, probe.port))
                packets = (packet for sock in receivers for packet in drain(sock))
                arrived.update(packet.rpartition(b"\n")[2].decode() for packet in packets)
                return arrived >= set(expected)

            wait_until(have_arrived, f"{expected} arrive")
            assert arrived == set(expected)


@pytest.fixture
def router(kind: str, tmp_path: Path) -> Iterator[Router]:
    with netbed("fw") as bed, ExitStack() as stack:
        yield Router(bed, kind, stack, tmp_path)


@pytest.mark.parametrize("kind", ["ufw", pytest.param("firewalld", marks=pytest.mark.drill)])
def test_only_listed_traffic_is_accepted_and_foreign_firewall_rules_are_kept(
    router: Router, kind: str
) -> None:
    router.shell(OPERATORS_RULE[kind])
    if kind == "firewalld":
        assert "--runtime-to-permanent" in router.module("server", SERVER)["msg"]
        router.shell(f"{OPERATORS_RULE[kind]} --permanent")
    assert router.changes("server", SERVER, _ansible_check_mode=True)
    router.assert_passes_only("operator's")

    assert router.changes("server", SERVER)
    assert not router.changes("server", SERVER)
    public = "public", "public over IPv6"
    router.assert_passes_only(
        *public, "listed source", "operator's", "listed VRRP", "input", "to tenant", "from tenant"
    )

    router.changes("agent", [SERVER[0], {"interface": "wgm-ctl", "forward": True}])
    router.changes("server", [{"interface": "wgm-ctl"}])
    router.assert_passes_only(*public, "operator's", "input", "to control")

    router.changes("server", [])
    router.changes("agent", [])
    router.assert_passes_only("operator's")
    router.shell("! grep -rE --exclude='*.old' 'wgm|51822' /etc/firewalld /etc/ufw /var/lib")
