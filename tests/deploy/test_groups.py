"""A group from the inventory: its enrolment, and the real keepalived and dnsmasq with its files.

All hosts are this machine. The server's ``wgmap`` is the real one, in front of an in-memory
cluster. The agents' Python is a script that runs no module.
"""

import json
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import dns.exception
import dns.message
import dns.query
import dns.rrset
import pytest

from support.lab import bare_underlay
from support.processes.ansible import REPOSITORY, ControlHost, Done, needs_ansible, write_script
from support.processes.ui_cluster import ui_server
from support.waiting import wait_until
from wgmap.cli.api_client import Client
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab import gateways, shell, topology
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.lab.topology import FLOATING, LAN_ROUTER, RESOLVERS, Agent, GroupOptions

pytestmark = [pytest.mark.slow, needs_ansible]
ROLES = REPOSITORY / "deploy/ansible/roles"
MEMBERS = ("cpe-berlin-01", "cpe-hamburg-02")  # peers of the in-memory cluster
UPSTREAM = "127.0.0.99"
VARIABLES = {
    "ansible_connection": "local",
    "ansible_become": False,
    "ansible_python_interpreter": "/usr/bin/python3",
    "common_release_dir": "",
    "common_overlay": ["10.66.0.0/16", "fd66::/64"],
    "agent_group": "edge",
    "agent_group_prefixes": ["10.66.128.0/18", "fd66::1:0:0/96", "10.66.200.0/24"],
    "agent_group_address": str(FLOATING),
}


def play(directory: Path, inventory: dict[str, Any], tasks: list[Any], **book: Any) -> Done:
    control = ControlHost(directory)
    if not (directory / "ansible.cfg").exists():
        control.make()
    book |= {"hosts": "agents", "gather_facts": False, "tasks": tasks}
    (directory / "book.yml").write_text(json.dumps([book]))
    (directory / "hosts.yml").write_text(json.dumps(inventory))
    return control.run("ansible-playbook", "-i", "hosts.yml", "book.yml", "-vvv", "--diff")


def enrol(directory: Path) -> Done:
    """Run only those tasks of the playbook ``enrol`` that make the key and change the cluster."""
    wgmap = Path(sys.executable).with_name("wgmap")
    socket_path = directory / "admin.sock"
    write_script(directory / "bin/wgmap", f'#!/bin/sh\nexec {wgmap} --socket {socket_path} "$@"\n')
    hosts = {}
    for name in MEMBERS:
        key = Client(socket_path).get(f"/v1/peers/{name}")["control_key"]
        result = json.dumps({"rc": 0, "stdout": key, "stat": {"exists": True}})  # of every module
        python = write_script(directory / name, f"#!/bin/sh\necho '{result}'\n")
        hosts[name] = {"ansible_python_interpreter": python}
    files = {"common_bin": f"{directory}/bin", "agent_group_key_file": f"{directory}/edge.key"}
    inventory = {
        "all": {"vars": VARIABLES | files},
        "map_servers": {"hosts": {"ms1": {}}},
        "agents": {"hosts": hosts},
    }
    roles = [{"name": "wgmap.rollout.agent", "tasks_from": name} for name in ("main", "enrol")]
    return play(directory, inventory, [{"ansible.builtin.include_role": role} for role in roles])


def test_a_group_is_made_once_and_keeps_its_key_and_devices(tmp_path: Path) -> None:
    key_file = tmp_path / "edge.key"
    client = Client(tmp_path / "admin.sock")
    with ui_server(tmp_path / "admin.sock", 5):
        played = enrol(tmp_path)
        assert played.code == 0, played.output
        key = PrivateKey.parse(key_file.read_text())
        assert key.encode() not in played.output
        assert key_file.stat().st_mode & 0o777 == 0o600
        group = client.get("/v1/groups/edge")
        assert (group["gateway_key"], group["members"]) == (str(key.public), list(MEMBERS))

        phone = {"name": "phone", "group": "edge", "key": str(PrivateKey.generate().public)}
        client.change("POST", "/v1/devices", phone)
        audit = client.get("/v1/audit")
        assert enrol(tmp_path).output.count("changed=0") == len(MEMBERS)

        key_file.unlink()
        played = enrol(tmp_path)
        assert played.code == 2
        assert f"devices know the key {key.public}" in played.output
        assert client.get("/v1/audit") == audit


class Members:
    """Two hosts on an underlay and a LAN, with the files that Ansible writes for them."""

    def __init__(self, plan: topology.Topology) -> None:
        assert plan.group is not None
        self.directory = plan.paths.directory
        self.hosts = plan.group.members
        self.floating = gateways.FloatingAddress(plan.group)

    def file(self, host: Agent, name: str) -> Path:
        return self.directory / f"{host.name}-{name}"

    def render(self) -> None:
        hosts = {
            host.name: {
                "agent_group_key_file": "/edge.key",
                "agent_group_interface": host.port.host,
                "agent_group_lans": {host.lan_interface: str(LAN_ROUTER)},
                "agent_group_check": f"/usr/bin/test ! -e {self.file(host, 'down')}",
                "agent_group_dns": [UPSTREAM] if host is self.hosts[0] else [],
            }
            for host in self.hosts
        }
        template = {
            "src": f"{ROLES}/{{{{ item }}}}.j2",
            "dest": f"{self.directory}/{{{{ inventory_hostname }}}}-{{{{ item | basename }}}}",
        }
        names = ["agent/templates/keepalived.conf", "agent/templates/dnsmasq.conf"]
        task = {"ansible.builtin.template": template, "loop": names}
        role = {"name": "wgmap.rollout.agent", "tasks_from": "check_policies", "public": True}
        variables = {"ansible.builtin.import_role": role, "when": False}
        inventory = {"all": {"vars": VARIABLES}, "agents": {"hosts": hosts}}
        played = play(self.directory, inventory, [variables, task])
        assert played.code == 0, played.output

    @contextmanager
    def running(self, host: Agent, *argv: str) -> Iterator[None]:
        with subprocess.Popen(shell.inside(host.netns, argv)) as process:
            try:
                yield
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    group = GroupOptions("edge", ("a1", "a2"), has_lan=True)
    plan = topology.plan(tmp_path_factory.mktemp("members"), 1, 2, group=group)
    with bare_underlay(plan):
        assert plan.group is not None
        gateways.make_lan(plan.group)
        made = Members(plan)
        made.render()
        yield made


@pytest.mark.netns
def test_the_address_follows_the_agent_and_the_lan(members: Members) -> None:
    def wait_for_owner(host: Agent) -> None:
        wait_until(lambda: members.floating.owners() == [host.name], f"only {host.name} has it")
        assert str(LAN_ROUTER) in Namespace(host.netns).ip("address", "show")

    def start(host: Agent) -> None:
        options = [f"--use-file={members.file(host, 'keepalived.conf')}"]
        Namespace(host.netns).run("keepalived", "--config-test", *options)
        options += [f"--{name}={members.file(host, name)}" for name in ("pid", "vrrp_pid")]
        stack.enter_context(members.running(host, "keepalived", "-nlGP", *options))

    first, second = members.hosts
    with ExitStack() as stack:
        start(first)
        wait_for_owner(first)
        start(second)
        members.file(first, "down").touch()
        wait_for_owner(second)
        Namespace(second.netns).ip("link", "set", second.lan_interface, "down")
        wait_for_owner(first)  # Its agent is still down, but it is the last one.
    Namespace(second.netns).ip("link", "set", second.lan_interface, "up")


@contextmanager
def answering(netns: str, address: str) -> Iterator[None]:
    """Run a DNS server that answers every query with its own address."""

    def serve() -> None:
        while not stopped.is_set():
            with suppress(TimeoutError):
                data, client = sock.recvfrom(2048)
                response = dns.message.make_response(dns.message.from_wire(data))
                name = response.question[0].name
                response.answer.append(dns.rrset.from_text(name, 0, "IN", "TXT", address))
                sock.sendto(response.to_wire(), client)

    stopped = threading.Event()
    with socket_in(netns, socket.AF_INET) as sock:
        sock.bind((address, 53))
        sock.settimeout(0.1)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()


def answerer(netns: str, resolver: object, name: str = "www.example") -> str | None:
    """Return the address of the server that has answered in the end, or None."""
    with Namespace(netns).entered(), suppress(dns.exception.Timeout, OSError):
        response = dns.query.udp(dns.message.make_query(name, "TXT"), str(resolver), timeout=2)
        return str(response.answer[0][0]).strip('"') if response.answer else None
    return None


@pytest.mark.netns
def test_the_resolver_forwards_no_name_of_ours(members: Members) -> None:
    host = members.hosts[0]
    namespace = Namespace(host.netns)
    config = f"--conf-file={members.file(host, 'dnsmasq.conf')}"
    with (
        answering(host.netns, UPSTREAM),
        members.running(host, "dnsmasq", "--keep-in-foreground", "--pid-file", config),
    ):
        for address in RESOLVERS:  # The host becomes the holder while dnsmasq runs.
            namespace.ip("address", "add", str(address), "dev", host.lan_interface, "nodad")
            wait_until(lambda: answerer(host.netns, address), "it listens")  # noqa: B023
        for name in ("web1.wgmap", "1.1.66.10.in-addr.arpa", RESOLVERS[1].reverse_pointer):
            assert answerer(host.netns, RESOLVERS[0], name) is None
        for name in ("www.example", "1.1.67.10.in-addr.arpa"):
            assert answerer(host.netns, RESOLVERS[0], name) == UPSTREAM
        for other in ("127.0.0.1", host.underlay[0].ip):
            assert answerer(host.netns, other) is None


@pytest.mark.netns
def test_the_hosts_own_resolver_is_asked_for_no_private_zone(members: Members) -> None:
    host = members.hosts[1]
    resolv_conf = members.file(host, "resolv.conf")
    resolv_conf.write_text(f"nameserver {UPSTREAM}\n")
    files = f"--conf-file={members.file(host, 'dnsmasq.conf')}", f"--resolv-file={resolv_conf}"
    Namespace(host.netns).ip("address", "add", str(RESOLVERS[0]), "dev", host.lan_interface)
    options = "--keep-in-foreground", "--pid-file", "--user=root"  # Only root may read the files.
    with answering(host.netns, UPSTREAM), members.running(host, "dnsmasq", *options, *files):
        wait_until(lambda: answerer(host.netns, RESOLVERS[0]), "it forwards a public name")
        private = (
            "db.internal",
            "nas.home.arpa",
            "1.1.67.10.in-addr.arpa",
            f"{30 * '1.'}d.f.ip6.arpa",
        )
        assert [name for name in private if answerer(host.netns, RESOLVERS[0], name)] == []
