"""A whole lab: what lab.json promises, and starting again what has died."""

import json
import subprocess
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from support.backends import KERNEL_HAS_WIREGUARD, interface_indexes
from support.lab import Lab, chaos, execute, leftovers, program, running_lab
from support.netns import Namespace
from support.signals import kill
from support.waiting import wait_until
from wgmap_chaos.lab import removal, topology

pytestmark = pytest.mark.netns


def run_command(lab: Lab, *arguments: str) -> str:
    """Run ``wgmap-chaos lab`` on this lab; it must succeed."""
    done = chaos(lab.directory, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def pids_of(lab: Lab) -> list[tuple[str, int]]:
    """(namespace, pid) of every process in lab.json; fails if one is missing."""
    found = []
    for host in lab.file.members:
        expected = host.pids if KERNEL_HAS_WIREGUARD else host.pids | host.wireguard
        for name, pid in expected.items():
            assert pid is not None, f"{host.name}: {name} does not run"
            found.append((host.netns, pid))
    return found


def addresses_on(lab: Lab, netns: str, interface: str) -> set[str]:
    text = lab.run(netns, "ip", "-j", "address", "show", "dev", interface)
    return {entry["local"] for link in json.loads(text) for entry in link["addr_info"]}


def test_every_process_of_lab_json_lives_in_its_namespace(lab: Lab) -> None:
    for netns, pid in pids_of(lab):
        assert removal.alive(pid)
        inside = removal.namespace_id(Path(f"/proc/{pid}/ns/net"))
        assert inside == removal.netns_id(netns)


def test_addresses_are_where_lab_json_says(lab: Lab) -> None:
    for server in lab.file.servers:
        assert str(server.underlay) in addresses_on(lab, server.netns, server.underlay_port)
        assert str(server.control) in addresses_on(lab, server.netns, server.control_interface)
        assert str(server.mesh) in addresses_on(lab, server.netns, server.mesh_interface)
    for agent in lab.file.agents:
        underlay = addresses_on(lab, agent.netns, agent.underlay_port)
        assert {str(address) for address in agent.underlay} <= underlay
        assert str(agent.control) in addresses_on(lab, agent.netns, agent.control_interface)
        assert {str(eid) for eid in agent.eids} <= addresses_on(
            lab, agent.netns, agent.data_interface
        )


@pytest.mark.slow
def test_every_agent_is_registered_and_every_server_knows_it(lab: Lab) -> None:
    assert wait_until(lambda: lab.status()["leader"], "there is a leader") in lab.server_names
    for agent in lab.file.agents:
        assert lab.agent_status(agent)["registered"] is True
        for server in lab.file.servers:
            answer = lab.resolve(agent.eids[1], server)
            assert (answer["found"], answer["authoritative"]) == (True, True)
            assert str(agent.underlay[0]) in {one["address"] for one in answer["endpoints"]}


def test_the_bridge_is_where_lab_json_says(lab: Lab) -> None:
    bridge = lab.file.underlay_bridge
    text = lab.run(bridge.netns, "ip", "-j", "link", "show", "master", bridge.name)
    assert len(json.loads(text)) == len(lab.file.servers) + len(lab.file.agents)


@pytest.mark.slow
def test_the_underlay_changes_while_the_lab_runs(lab: Lab) -> None:
    source, target = lab.file.agents[0], lab.file.servers[0]
    ping = ["ping", "-q", "-n", "-c", "10", "-i", "0.02", str(target.underlay)]

    def fastest_ms() -> float:
        return float(lab.run(source.netns, *ping).split("mdev = ")[1].split("/")[0])

    with lab.underlay(delay_ms=20):
        assert fastest_ms() > 39.5
        # Only one of the two is changed; the other stays.
        kept = json.loads(run_command(lab, "set", "--loss", "1", "--json"))
        others = {"jitter_ms": 0.0, "duplicate_percent": 0.0}
        assert kept == {"delay_ms": 20.0, "loss_percent": 1.0} | others
    wait_until(lambda: fastest_ms() < 20, "the delay is gone")
    wait_until(lambda: lab.status()["leader"], "there is a leader")


@pytest.mark.slow
def test_up_refuses_a_lab_that_runs(lab: Lab) -> None:
    before = pids_of(lab)
    done = chaos(lab.directory, "up")
    assert done.returncode == 1
    assert "there is a lab in" in done.stderr
    assert pids_of(lab) == before


@pytest.mark.parametrize("command", ["start-servers", "start-agents"])
def test_starting_a_daemon_that_already_runs_changes_nothing(lab: Lab, command: str) -> None:
    before = lab.file
    run_command(lab, command)
    assert lab.file == before


@pytest.mark.slow
def test_unknown_names_are_refused(lab: Lab) -> None:
    done = chaos(lab.directory, "start-servers", "ms1", "ms9")
    assert done.returncode == 1
    assert "no 'ms9' in this lab" in done.stderr


@pytest.mark.drill
def test_the_link_of_lab_ui_opens_the_cluster_from_outside_the_lab(lab: Lab) -> None:
    address, _, code = run_command(lab, "ui").strip().partition("/#once=")

    def ask(method: str, path: str, secret: str, field: str) -> str:
        request = Request(
            address + path, None, {"Authorization": f"Bearer {secret}"}, method=method
        )
        with build_opener(ProxyHandler({})).open(request) as response:
            return str(json.load(response)[field])

    token = ask("POST", "/session", code, "token")
    assert ask("GET", "/v1/status", token, "cluster_id") == lab.status()["cluster_id"]


@pytest.mark.drill
def test_a_dead_server_is_started_again_with_its_interfaces(lab: Lab) -> None:
    before = lab.file.servers[1]
    indexes = interface_indexes(Namespace(before.netns), *before.wireguard)
    kill(*lab.pids(before.name))
    run_command(lab, "start-servers", before.name)
    after = lab.file.server(before.name)
    assert interface_indexes(Namespace(after.netns), *after.wireguard) == indexes
    assert None not in after.pids.values()
    assert not set(after.pids.values()) & set(before.pids.values())
    states = {one["name"]: one["state"] for one in lab.status(after)["servers"]}
    assert states[before.name] in ("leader", "follower")


@pytest.mark.drill
def test_a_dead_agent_is_started_again_with_its_interfaces(lab: Lab) -> None:
    before = lab.file.agents[3]
    indexes = interface_indexes(Namespace(before.netns), *before.wireguard)
    kill(before.pids["agent"])
    run_command(lab, "start-agents", before.name)
    after = lab.file.agent(before.name)
    assert interface_indexes(Namespace(after.netns), *after.wireguard) == indexes
    assert after.pids["agent"] not in (None, before.pids["agent"])
    wait_until(lambda: lab.agent_status(after)["registered"], "it is registered again")


@pytest.mark.drill
def test_two_labs_are_isolated_from_each_other(lab: Lab, tmp_path: Path) -> None:
    before = pids_of(lab)
    options = ("--servers", "1", "--agents", "2", "--delay", "10", "--loss", "1")
    with running_lab(tmp_path / "second", *options) as second:
        assert lab.status()["peers"] == 4
        assert second.status()["peers"] == 2
        source, target = second.file.agents
        assert second.ping(source, target) is not None
        assert not {pid for _, pid in pids_of(second)} & {pid for _, pid in before}
    assert pids_of(lab) == before
    wait_until(lambda: lab.status()["leader"], "there is a leader")


@pytest.mark.drill
def test_lab_down_cleans_up_after_a_lab_up_that_was_killed_late(tmp_path: Path) -> None:
    directory = tmp_path / "lab"
    paths = topology.paths(directory)
    argv = [program("wgmap-chaos"), "lab", "up", "--dir", str(directory)]
    try:
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as up:
            wait_until(
                lambda: paths.config("a1").exists() or up.poll() is not None, "it enrols", 90
            )
            up.kill()
    finally:
        assert execute(program("wgmap-chaos"), "lab", "down", "--dir", str(directory)).stderr == ""
    assert leftovers(directory) == []
