"""Agents behind NATs register at real servers, and are reachable through the relay."""

import asyncio
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest

from support.lab import Lab, program, running_lab
from support.netns import Namespace
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import relay_address
from wgmap.cli.checks import Finding
from wgmap.wg.keys import PublicKey
from wgmap_agent.cli import doctor
from wgmap_chaos.faults import nats
from wgmap_chaos.faults.reconfigure import reconfigure
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.workloads import nat_paths

pytestmark = [pytest.mark.netns, pytest.mark.slow]
CONNECTIONS = Path("/proc/net/nf_conntrack")
OPTIONS = ("--servers", "1", "--agents", "4", "--nat", "a1=keep", "--nat", "a2,a3=cgnat")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("nat"), *OPTIONS, "--hosts=1", "--patient") as running:
        yield running


def test_a_lab_has_agents_behind_nats(lab: Lab) -> None:
    assert [agent.nat for agent in lab.file.agents] == ["keep", "cgnat", "cgnat", None]
    own = [str(agent.underlay[0]) for agent in lab.file.agents]
    assert own == ["192.168.1.11", "192.168.1.12", "192.168.1.13", "192.0.2.14"]
    for agent in lab.file.agents:
        assert lab.agent_status(agent)["registered"]
        assert lab.resolve(agent.eids[0])["found"]
    server = lab.file.servers[0]
    tunnels = lab.run(server.netns, "wg", "show", server.control_interface, "endpoints")
    seen = {line.split("\t")[1].partition(":")[0] for line in tunnels.splitlines()}
    assert seen == {"192.0.2.11", "192.0.2.12", "192.0.2.14"}


def test_each_agent_has_a_relay_address_on_its_control_tunnel(lab: Lab) -> None:
    server = lab.file.servers[0]
    show = "wg", "show", server.control_interface
    key = PublicKey.parse(lab.run(server.netns, *show, "public-key").strip())
    allowed = lab.run(server.netns, *show, "allowed-ips")
    for agent in lab.file.agents:
        assert f"{relay_address(key, agent.control)}/128" in allowed


def test_a_server_restores_its_nftables_rules(lab: Lab) -> None:
    server = lab.file.servers[0]
    table = "nft", "list", "table", "netdev", "wgmap_control"
    assert "fwd to" in lab.run(server.netns, *table)
    lab.run(server.netns, "nft", "flush", "ruleset")
    wait_until(lambda: "fwd to" in lab.run(server.netns, *table, check=False), "the rules are back")


def endpoint(lab: Lab, agent: AgentEntry) -> str:
    """Make an agent send to its server, and return the source address that the server sees."""
    server = lab.file.servers[0]
    lab.run(agent.netns, "ping", "-c1", "-W1", str(server.control), check=False)
    endpoints = lab.run(server.netns, "wg", "show", server.control_interface, "endpoints")
    key = lab.run(agent.netns, "wg", "show", agent.control_interface, "public-key").strip()
    return dict(line.split("\t") for line in endpoints.splitlines())[key].partition(":")[0]


async def test_nats_restart_and_hosts_move_between_them(lab: Lab) -> None:
    outside = {"a1": 11, "a2": 12, "a3": 12}

    def seen(effect: Effect, last: int) -> None:
        agent = lab.file.agent(effect.targets[0])
        wait_until(lambda: endpoint(lab, agent) == f"192.0.2.{last}", f"{agent.name} at {last}")

    async with nats.restart(lab, Random(1)) as effect:
        seen(effect, outside[effect.targets[0]])
    async with nats.renumber(lab, Random(1)) as effect:
        seen(effect, outside[effect.targets[0]] + nats.STEP)
    seen(effect, outside[effect.targets[0]])
    async with nats.move(lab, Random(1)) as effect:
        seen(effect, 11 + 12 - outside[effect.targets[0]])
    seen(effect, outside[effect.targets[0]])


@pytest.mark.skipif(not CONNECTIONS.exists(), reason="this kernel lists no connections in /proc")
async def test_a_nat_forgets_connections_that_it_has_not_translated(lab: Lab) -> None:
    router = lab.plan.routers[0]
    lab.run(router.netns, "ip", "link", "set", "lo", "up")
    with socket_in(router.netns, socket.AF_INET) as udp:
        udp.sendto(b"tracked", ("127.0.0.77", 9))
    connections = partial(lab.run, router.netns, "cat", str(CONNECTIONS))
    assert "127.0.0.77" in connections()
    await nats.reboot(router)
    assert "127.0.0.77" not in connections()


@pytest.fixture(scope="module")
def second_ports(lab: Lab) -> None:
    """Let the server answer on port 443 too, and relay a second data port."""
    control = {"also_port": 443, "relay_ports": [51820, 4500]}
    asyncio.run(reconfigure(lab, lab.server_names, control=control))


def findings(agent: AgentEntry) -> dict[str, Finding]:
    with Namespace(agent.netns).entered():
        return {finding.check: finding for finding in doctor.check(agent.config)}


@pytest.mark.usefixtures("second_ports")
def test_one_open_port_is_enough_and_doctor_says_which(lab: Lab) -> None:
    """The host has an unusual data port as well."""
    host, *peers = (lab.file.agent(name) for name in ("a1", "a2", "a4"))
    with lab.only_port(host.netns, 443):
        assert "set control_port = 443" in str(findings(host)["map servers"].advice)
        settings = {"agent": {"control_port": 443}, "data": {"port": 4500}}
        asyncio.run(reconfigure(lab, [host.name], **settings))
        for source, target in ((peers[0], host), (host, peers[1])):
            assert lab.ping(source, target) is not None
            asyncio.run(nat_paths.wait_for_path(source, target, "relay"))
        by_check = findings(host)
    assert "192.0.2.1:443" in by_check["ms1"].detail
    assert "forward UDP port 4500" in str(by_check["relay"].advice)


@pytest.mark.usefixtures("second_ports")
def test_a_host_with_a_public_address_joins_through_one_open_port(lab: Lab) -> None:
    host = lab.file.hosts[0]
    peer = lab.file.agent("a4")
    join = program("wgmap-agent"), "join", f"--state-dir={host.state_dir}", "--control-port=443"
    with lab.only_port(host.netns, 443):
        argv = "ip", "netns", "exec", host.netns, *join
        subprocess.run(argv, input=lab.wgmap("invite"), text=True, check=True, timeout=TIMEOUT_S)
        assert first_reply_ms(host.netns, str(peer.eids[0]), 5.0) is not None
