"""A group from the inventory: its enrolment, and the real keepalived and dnsmasq with its files.

The server's ``wgmap`` is the real one, in front of an in-memory cluster. The agents run no module.
dnsmasq has the file that ``wgmap-agent enable-gateway`` writes.
"""

import socket
import subprocess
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
from support.processes.ansible import (
    REPOSITORY,
    ControlHost,
    Done,
    fake_host,
    joined,
    needs_ansible,
    real_server,
    role_tasks,
)
from support.processes.ui_cluster import ui_server
from support.waiting import wait_until
from wgmap.cli.api_client import Client
from wgmap.wg.keys import PrivateKey
from wgmap_agent.config import AgentConfig, AgentSection, GatewaySection
from wgmap_agent.gateway import dnsmasq
from wgmap_chaos.lab import gateways, shell, topology
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.lab.topology import FLOATING, LAN_ROUTER, RESOLVERS, Agent, GroupOptions

pytestmark = [pytest.mark.slow, needs_ansible]
KEEPALIVED = REPOSITORY / "deploy/ansible/roles/agent/templates/keepalived.conf.j2"
MEMBERS = ("cpe-berlin-01", "cpe-hamburg-02")  # peers of the in-memory cluster
UPSTREAM = "127.0.0.99"
VARIABLES = {
    "common_overlay": ["10.66.0.0/16", "fd66::/64"],
    "agent_group": "edge",
    "agent_group_prefixes": ["10.66.128.0/18", "fd66::1:0:0/96", "10.66.200.0/24"],
    "agent_group_address": str(FLOATING),
}


def enrol(control: ControlHost, *arguments: str) -> Done:
    """Run only the tasks of the playbook ``agents`` that create the gateway key and the group."""
    directory = control.directory
    socket_path = directory / "admin.sock"
    hosts = {}
    for name in MEMBERS:
        key = Client(socket_path).get(f"/v1/peers/{name}")["control_key"]
        hosts[name] = fake_host(directory / name, modules=(), result=joined(key))
    inventory = {
        "all": {"vars": VARIABLES | {"agent_group_key_file": f"{directory}/edge.key"}},
        "map_servers": {"hosts": {"ms1": real_server(directory / "ms1", socket_path)}},
        "agents": {"hosts": hosts},
    }
    tasks = role_tasks("agent", "main", "servers", "compare", "enrol")
    return control.play_tasks(inventory, "agents", tasks, "-vvv", "--diff", *arguments)


def test_a_group_is_created_once_and_keeps_its_gateway_key_and_devices(
    tmp_path: Path, control: ControlHost
) -> None:
    key_file = tmp_path / "edge.key"
    client = Client(tmp_path / "admin.sock")
    with ui_server(tmp_path / "admin.sock", 5):
        played = enrol(control, "-e", "common_overwrite=true")  # The peers have joined by hand.
        assert played.code == 0, played.output
        key = PrivateKey.parse(key_file.read_text())
        assert key.encode() not in played.output
        assert key_file.stat().st_mode & 0o777 == 0o600
        group = client.get("/v1/groups/edge")
        assert (group["gateway_key"], group["members"]) == (str(key.public), list(MEMBERS))

        phone = {"name": "phone", "group": "edge", "key": str(PrivateKey.generate().public)}
        client.change("POST", "/v1/devices", phone)
        audit = client.get("/v1/audit")
        assert enrol(control).output.count("changed=0") == len(MEMBERS)

        key_file.unlink()
        played = enrol(control)
        assert played.code == 2
        assert f"{key_file} is missing" in played.output
        assert not key_file.exists()

        key_file.write_text(PrivateKey.generate().encode())
        played = enrol(control)
        assert played.code == 2
        assert f"devices know the key {key.public}" in played.output
        assert client.get("/v1/audit") == audit


class Members:
    """Two group members on an underlay and a LAN, configured for keepalived and dnsmasq."""

    def __init__(self, plan: topology.Topology) -> None:
        assert plan.group is not None
        self.directory = plan.paths.directory
        self.hosts = plan.group.members
        self.floating = gateways.FloatingAddress(plan.group)

    def file(self, host: Agent, name: str) -> Path:
        return self.directory / f"{host.name}-{name}"

    def render_keepalived(self) -> None:
        hosts = {
            host.name: {
                "agent_group_interface": host.port.host,
                "agent_group_lans": {host.lan_interface: str(LAN_ROUTER)},
                "agent_group_check": f"/usr/bin/test ! -e {self.file(host, 'down')}",
                "agent_vrrp": {"failed_checks": 2},
            }
            for host in self.hosts
        }
        template = {
            "src": str(KEEPALIVED),
            "dest": f"{self.directory}/{{{{ inventory_hostname }}}}-keepalived.conf",
        }
        tasks: list[dict[str, Any]] = [
            role_tasks("agent", "apply")[0] | {"when": False},  # for the role's variables
            {"ansible.builtin.template": template, "delegate_to": "localhost"},
        ]
        control = ControlHost(self.directory)
        control.make()
        played = control.play_tasks({"agents": {"hosts": hosts, "vars": VARIABLES}}, "all", tasks)
        assert played.code == 0, played.output

    def write_dnsmasq(self, host: Agent, *resolvers: str) -> Path:
        agent = {
            "name": host.name,
            "prefixes": ["10.66.1.1/32"],
            "overlay": VARIABLES["common_overlay"],
        }
        settings = AgentConfig.model_construct(
            agent=AgentSection.model_validate(agent),
            gateway=GatewaySection.model_validate({"resolvers": resolvers}),
            server=(),
        )
        path = self.file(host, "dnsmasq.conf")
        path.write_text(dnsmasq.make_config(settings, map(str, RESOLVERS)))
        return path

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
        yield Members(plan)


@pytest.mark.netns
def test_the_vrrp_address_fails_over_when_the_agent_or_the_lan_link_is_down(
    members: Members,
) -> None:
    def wait_for_owner(host: Agent) -> None:
        wait_until(lambda: members.floating.owners() == [host.name], f"only {host.name} has it")
        assert str(LAN_ROUTER) in Namespace(host.netns).ip("address", "show")

    def start(host: Agent) -> None:
        options = [f"--use-file={members.file(host, 'keepalived.conf')}"]
        Namespace(host.netns).run("keepalived", "--config-test", *options)
        options += [f"--{name}={members.file(host, name)}" for name in ("pid", "vrrp_pid")]
        stack.enter_context(members.running(host, "keepalived", "-nlGP", *options))

    members.render_keepalived()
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
    """Query a resolver; return the address of the upstream DNS server that answered, or None."""
    with Namespace(netns).entered(), suppress(dns.exception.Timeout, OSError):
        response = dns.query.udp(dns.message.make_query(name, "TXT"), str(resolver), timeout=2)
        return str(response.answer[0][0]).strip('"') if response.answer else None
    return None


@pytest.mark.netns
def test_the_gateways_resolver_does_not_forward_overlay_names_upstream(members: Members) -> None:
    host = members.hosts[0]
    namespace = Namespace(host.netns)
    config = f"--conf-file={members.write_dnsmasq(host, UPSTREAM)}"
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
def test_queries_for_private_zones_are_not_forwarded_to_the_hosts_resolver(
    members: Members,
) -> None:
    host = members.hosts[1]
    resolv_conf = members.file(host, "resolv.conf")
    resolv_conf.write_text(f"nameserver {UPSTREAM}\n")
    files = f"--conf-file={members.write_dnsmasq(host)}", f"--resolv-file={resolv_conf}"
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
