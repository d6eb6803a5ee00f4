"""Hosts whose network blocks all UDP join, register and are reached over TLS.

The tests share one lab, in which a2 and h1 start without UDP. The last one takes TLS away.
"""

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from support.lab import Lab, chaos, execute, program, running_lab
from support.netns import Namespace
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap.cli.checks import Finding
from wgmap_agent.cli import doctor
from wgmap_agent.config import load
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.workloads import nat_paths

pytestmark = [pytest.mark.netns, pytest.mark.slow]
OPTIONS = ("--servers=1", "--agents=2", "--hosts=1", "--no-udp=a2", "--no-udp=h1", "--patient")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("no-udp"), *OPTIONS) as running:
        yield running


def server_status(lab: Lab, agent: AgentEntry) -> Any:
    return lab.agent_status(agent)["servers"][0]


def wait_for_transport(lab: Lab, agent: AgentEntry, transport: str) -> None:
    wait_until(lambda: server_status(lab, agent)["transport"] == transport, transport)


def set_udp(lab: Lab, action: str, agent: AgentEntry) -> None:
    done = chaos(lab.directory, "udp", action, agent.name)
    assert done.returncode == 0, done.stderr


def tls_finding(agent: AgentEntry) -> Finding:
    with Namespace(agent.netns).entered():
        return next(finding for finding in doctor.check(agent.config) if finding.check == "TLS")


def links(lab: Lab, agent: AgentEntry) -> str:
    return lab.run(agent.netns, "ss", "-Htne", "state", "established", "dport", "= :443")


def is_seen_over_udp(lab: Lab, agent: AgentEntry) -> bool:
    """Return whether the server's end of a control tunnel points to the host's own address."""
    server = lab.file.servers[0]
    endpoints = lab.run(server.netns, "wg", "show", server.control_interface, "endpoints")
    return any(str(address) in endpoints for address in agent.underlay)


@pytest.mark.parametrize("delay_ms", [0, 20])
def test_traffic_flows_both_ways_over_the_tls_fallback(lab: Lab, delay_ms: float) -> None:
    peer, guest = lab.file.agents
    with lab.underlay(delay_ms=delay_ms):
        for source, target in ((peer, guest), (guest, peer)):
            lab.forget(source, target)
            assert lab.ping(source, target) is not None
            asyncio.run(nat_paths.wait_for_path(source, target, "relay"))
        lab.run(peer.netns, "ping", "-c1", "-w30", "-s3000", str(guest.eids[0]))


def test_status_and_doctor_report_the_tls_link_and_the_link_has_the_tunnels_fwmark(
    lab: Lab,
) -> None:
    peer, guest = lab.file.agents
    assert server_status(lab, peer)["transport"] == "udp"
    assert server_status(lab, guest)["transport"] == "tls"
    text = execute(program("wgmap-agent"), "status", "--socket", str(guest.socket)).stdout
    assert "healthy" in text
    assert "registered over TLS, as UDP is blocked" in text
    assert "ms1 (TLS)" in text
    assert "UDP is blocked" in tls_finding(guest).detail
    assert f"fwmark:{load(guest.config).underlay.fwmark:#x}" in links(lab, guest)


def test_a_host_joins_over_tls_and_registers_only_relay_endpoints(lab: Lab) -> None:
    """Unlike the lab's agents, a joined host has no endpoints that an operator has allowed."""
    host = lab.file.hosts[0]
    join = program("wgmap-agent"), "join", f"--state-dir={host.state_dir}"
    argv = "ip", "netns", "exec", host.netns, *join
    subprocess.run(argv, input=lab.wgmap("invite"), text=True, check=True, timeout=2 * TIMEOUT_S)
    address = load(host.state_dir / "agent.toml").agent.prefixes[0].network_address
    for agent in lab.file.agents:
        assert first_reply_ms(agent.netns, str(address), 20.0) is not None
    endpoints = {endpoint["address"] for endpoint in lab.resolve(address)["endpoints"]}
    control = lab.run(host.netns, "ip", "-6", "-brief", "address")
    assert all(endpoint.startswith("fd") and endpoint in control for endpoint in endpoints)


def test_traffic_survives_a_crash_of_the_listener_and_a_reload_of_the_agent(lab: Lab) -> None:
    peer, guest = lab.file.agents
    pids = json.loads((lab.file.servers[0].state_dir / "pids.json").read_text())

    def assert_link_is_replaced(pid: int | None, signal_number: int) -> None:
        assert pid is not None
        former = links(lab, guest).split()[2]  # the local address and port
        os.kill(pid, signal_number)
        wait_until(lambda: former not in links(lab, guest), "the link has ended")
        wait_until(lambda: lab.ping(peer, guest, wait_s=1) is not None, "traffic flows again")

    assert_link_is_replaced(pids["tls"], signal.SIGKILL)
    assert_link_is_replaced(guest.pids["agent"], signal.SIGHUP)


def test_the_host_returns_to_udp_and_falls_back_again(lab: Lab) -> None:
    peer, guest = lab.file.agents
    assert lab.ping(peer, guest) is not None
    set_udp(lab, "allow", guest)
    wait_for_transport(lab, guest, "udp")
    wait_until(lambda: not links(lab, guest), "the link is closed")
    # The server relays into the closed link until the host's first datagram arrives.
    wait_until(lambda: is_seen_over_udp(lab, guest), "the server has the host's new endpoint")
    # Leaving the relay can cost a packet.
    wait_until(lambda: lab.ping(peer, guest, wait_s=1) is not None, "traffic flows over UDP")
    asyncio.run(nat_paths.wait_for_path(peer, guest, "direct"))
    set_udp(lab, "block", guest)
    wait_until(lambda: lab.ping(guest, peer, wait_s=1) is not None, "traffic flows again")
    assert server_status(lab, guest)["transport"] == "tls"


@pytest.mark.drill
def test_without_the_tls_setting_no_traffic_flows_and_doctor_names_the_setting(lab: Lab) -> None:
    peer, guest = lab.file.agents
    server = lab.file.servers[0]
    assert lab.ping(peer, guest) is not None
    server.config.write_text(server.config.read_text().replace("tls_port = 443\n", ""))
    kill(*lab.pids(server.name))
    lab.start_servers()
    wait_until(lambda: "refused" in str(server_status(lab, guest)["tls_error"]), "TLS is refused")
    assert server_status(lab, guest)["transport"] == "udp"
    assert lab.ping(peer, guest, wait_s=2) is None
    assert "control.tls_port" in str(tls_finding(guest).advice)
