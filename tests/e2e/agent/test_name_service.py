"""The agent's DNS works through the real systemd-resolved, and serves containers but no others."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import dns.message
import dns.query
import pytest
from dns.exception import Timeout

from support.lab import Lab, running_lab
from support.name_contacts import assert_query_sets_up_tunnel
from support.netns import Namespace, netbed
from support.processes.resolved import PROGRAMS, Bus
from support.waiting import wait_until
from wgmap.addresses import control_address
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg.keys import PublicKey
from wgmap_agent.config import NamesSection, load
from wgmap_agent.host.names.dns import LISTEN
from wgmap_agent.host.names.resolved import Resolved
from wgmap_agent.host.store import make_keys
from wgmap_chaos.lab.inventory import AgentEntry

pytestmark = [pytest.mark.netns, pytest.mark.slow]
STRICT = "DNSSEC=yes\nDNSOverTLS=yes"
SILENCE_S = 0.3  # the window in which no answer must come; an answer takes a few milliseconds


@pytest.fixture(scope="module")
def idle_bus(tmp_path_factory: pytest.TempPathFactory) -> Bus:
    return Bus(tmp_path_factory.mktemp("bus"))


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory, idle_bus: Bus) -> Iterator[Lab]:
    """Start a lab whose agents are configured with the same D-Bus, which does not run yet."""
    options = ("--servers", "1", "--agents", "2", "--patient")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DBUS_SYSTEM_BUS_ADDRESS", idle_bus.address)
        with running_lab(tmp_path_factory.mktemp("lab"), *options) as running:
            yield running


@pytest.fixture
def bus(idle_bus: Bus) -> Iterator[Bus]:
    """Start the D-Bus daemon again for each test, so that the agents must reconnect."""
    if not PROGRAMS:
        pytest.skip("no systemd-resolved: run scripts/setup.sh resolved")
    with idle_bus.running():
        yield idle_bus


@contextmanager
def configured(agent: AgentEntry, names: str) -> Iterator[None]:
    """Reload the agent with these lines as its section ``[names]``."""
    original = agent.config.read_text()
    pid = agent.pids["agent"]
    assert pid is not None
    try:
        agent.config.write_text(f"{original}\n[names]\n{names}\n")
        os.kill(pid, signal.SIGHUP)
        yield
    finally:
        agent.config.write_text(original)
        os.kill(pid, signal.SIGHUP)


def wait_for_names(lab: Lab, bus: Bus, when: str) -> None:
    """Wait until systemd-resolved on the first host finds the second, without its cache."""
    agent, peer = lab.file.agents

    def is_found() -> bool:
        answer = bus.resolvectl(agent.netns, "query", "--cache=no", f"{peer.name}.wgmap")
        return str(peer.eids[0]) in answer

    wait_until(is_found, f"names are found {when}")


def test_a_query_through_systemd_resolved_sets_up_the_tunnel(lab: Lab, bus: Bus) -> None:
    agent, peer = lab.file.agents
    with bus.resolved(agent.netns):
        assert_query_sets_up_tunnel(lab, agent, peer, lambda: wait_for_names(lab, bus, "at all"))


@pytest.mark.drill
def test_the_settings_in_systemd_resolved_are_restored_after_each_disruption(
    lab: Lab, bus: Bus
) -> None:
    agent, peer = lab.file.agents
    link = agent.data_interface
    with bus.resolved(agent.netns):
        wait_for_names(lab, bus, "when it starts after the agent")
        assert str(peer.eids[0]) in bus.resolvectl(agent.netns, "query", peer.name)
        assert f"{peer.name}.wgmap" in bus.resolvectl(agent.netns, "query", str(peer.eids[0]))
        assert bus.resolvectl(agent.netns, "default-route", link).split()[-1] == "no"
    with bus.resolved(agent.netns, STRICT):
        wait_for_names(lab, bus, "after a restart with DNSSEC and DNS over TLS")
        for change in (("revert", link), ("dnsovertls", link, "yes")):
            bus.resolvectl(agent.netns, *change)
            wait_for_names(lab, bus, f"after {change}")
        lab.run(agent.netns, "ip", "link", "delete", link)
        wait_for_names(lab, bus, "after the interface was deleted")
        bus.resolvectl(agent.netns, "domain", agent.underlay_port, "corp.example")
        wait_until(
            lambda: "~wgmap" in bus.resolvectl(agent.netns, "domain", link),
            "short names are left to the host's search domain",
        )


@pytest.mark.drill
def test_a_program_that_keeps_overwriting_the_dns_settings_is_reported_as_a_problem(
    lab: Lab, bus: Bus
) -> None:
    agent = lab.file.agents[0]

    def problems() -> str:
        return str(lab.agent_status(agent)["problems"])

    def change_again() -> bool:
        bus.resolvectl(agent.netns, "dnssec", agent.data_interface, "yes")
        return f"keeps changing DNSSEC of {agent.data_interface}" in problems()

    with bus.resolved(agent.netns):
        wait_until(change_again, "status names the setting")
        wait_until(lambda: "systemd-resolved" not in problems(), "the problem has ended")


@pytest.mark.guarantee
async def test_the_resolver_of_another_network_namespace_is_left_alone(lab: Lab, bus: Bus) -> None:
    """In a lab on a desktop, the index of the agent's interface could be that of the uplink."""
    agent = lab.file.agents[0]
    index = lab.run(agent.netns, "cat", f"/sys/class/net/{agent.data_interface}/ifindex").strip()
    config = load(agent.config)
    key = PublicKey.parse(make_keys(config.agent.state_dir)["control_key"])
    resolved = Resolved(config, control_address(config.control.prefix, key))
    with netbed("rs") as bed:
        machine = bed.namespace("m")
        machine.ip("link", "add", "uplink", "index", index, "up", "type", "bridge")
        with bus.resolved(machine.name), Namespace(agent.netns).entered():
            assert await resolved.reconcile() == []
            assert bus.resolvectl(machine.name, "dns", "uplink").strip().endswith("(uplink):")
    await resolved.close()


def test_the_dns_service_can_be_disabled(lab: Lab, bus: Bus) -> None:
    agent = lab.file.agents[0]
    with bus.resolved(agent.netns):
        wait_for_names(lab, bus, "at first")
        with configured(agent, "enabled = false"):
            wait_until(lambda: str(LISTEN) not in bus.resolvectl(agent.netns, "dns"), "reverted")
            assert f":{NamesSection().port} " not in lab.run(agent.netns, "ss", "-Hltun")
            # The agent removes its rules in another task, which may finish later.
            wait_until(
                lambda: str(LISTEN) not in lab.run(agent.netns, "nft", "list", "ruleset"),
                "the rules are gone",
            )
        wait_for_names(lab, bus, "when they are switched on again")


def answers(client: Namespace, address: object, port: int = DNS_PORT) -> list[str]:
    """Return the transports over which a client gets an answer."""
    query = dns.message.make_query("a2.wgmap", "A")
    transports = []
    for transport in (dns.query.udp, dns.query.tcp):
        with client.entered(), suppress(Timeout, OSError):
            if transport(query, str(address), timeout=SILENCE_S, port=port).answer:
                transports.append(transport.__name__)
    return transports


@pytest.mark.guarantee
def test_dns_answers_containers_but_neither_peers_nor_the_lan(lab: Lab) -> None:
    agent, peer = lab.file.agents
    host = Namespace(agent.netns)
    with netbed("nm") as bed, ExitStack() as stack:
        container = bed.namespace("c")
        lan = bed.namespace("l")
        for number, guest in enumerate((container, lan), 17):
            near = (f"172.{number}.0.1/24", f"fd{number}::1/64")
            far = (f"172.{number}.0.2/24", f"fd{number}::2/64")
            bridge = "docker0" if guest is container else "br-lan"
            host.ip("link", "add", bridge, "up", "type", "bridge")
            stack.callback(host.ip, "link", "delete", bridge)
            port, _ = bed.veth(host, guest, (), far, label=str(number))
            host.ip("link", "set", port, "master", bridge)
            for gateway in near:
                host.ip("address", "add", gateway, "dev", bridge, "nodad")
                guest.ip("route", "add", "default", "via", gateway.partition("/")[0])

        for address in agent.eids:
            wait_until(lambda at=address: answers(container, at) == ["udp", "tcp"], "answers")
        address = agent.eids[0]
        assert_query_sets_up_tunnel(lab, agent, peer, lambda: answers(container, address))
        for outsider, reachable in ((lan, "172.18.0.1"), (Namespace(peer.netns), str(address))):
            outsider.run("ping", "-c1", "-w30", reachable)
            assert answers(outsider, address) == []
            assert answers(outsider, address, NamesSection().port) == []

        with host.entered():
            other_server = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        other_server.bind(("", DNS_PORT))
        assert "udp" not in answers(container, address)
        assert b"wgmap" in other_server.recv(512), "another DNS server keeps its clients"
