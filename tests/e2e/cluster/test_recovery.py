"""An agent runs on a server's machine, and that server is the only one to survive.

The tests share a lab, and the last one follows docs/operate/recovery.md.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from support.lab import Lab, add_anew, execute, program, running_lab
from support.signals import kill, kill_remaining
from support.waiting import wait_until
from wgmap.errors import WgmapError
from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry

pytestmark = [pytest.mark.netns, pytest.mark.three_servers, pytest.mark.slow]

PATIENCE_S = 90.0
RECONNECT_S = 270.0  # WireGuard replaces an idle session after two minutes.


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("lgrec"), "--agents", "3") as lab:
        yield lab


def start(lab: Lab, name: str, netns: str, daemon: str, config: Path) -> None:
    argv = [program(daemon), "run", "--config", str(config)]
    shell.Daemon(shell.inside(netns, argv), lab.paths.log(name))


def responsive_servers(lab: Lab, agent: AgentEntry) -> int:
    """Count the servers that answer a registered agent's lookup authoritatively."""
    status = lab.agent_status(agent)
    if status is None or not status["registered"]:
        return 0
    target = str(lab.file.agents[0].eids[0])
    argv = ("--socket", str(agent.socket), "trace", target, "--json")
    trace = json.loads(execute(program("wgmap-agent"), *argv).stdout or "{}")
    return sum(bool(server["authoritative"]) for server in trace.get("servers", ()))


def mtu(lab: Lab, netns: str, agent: AgentEntry) -> int:
    [link] = json.loads(lab.run(netns, "ip", "-json", "link", "show", agent.data_interface))
    return int(link["mtu"])


@pytest.mark.drill
def test_an_agent_runs_on_the_machine_of_a_server(site: Lab) -> None:
    peer, agent, _ = site.file.agents
    netns = site.file.servers[0].netns
    usual_mtu = mtu(site, agent.netns, agent)
    kill(agent.pids["agent"])
    site.run(agent.netns, program("wgmap-agent"), "down", "--config", str(agent.config))
    start(site, agent.name, netns, "wgmap-agent", agent.config)
    wait_until(lambda: responsive_servers(site, agent) == 3, "all servers answer it", PATIENCE_S)
    wait_until(lambda: site.ping(peer, agent) is not None, "it is reached", PATIENCE_S)
    assert mtu(site, netns, agent) == usual_mtu, "the server's tunnels are no underlay"


def stop(server: ServerEntry) -> None:
    kill_remaining(observation.server_pids(server.netns, server.state_dir).values())


def authoritative_servers(lab: Lab) -> int:
    with suppress(WgmapError):
        status = lab.status()
        if status["cluster_id"]:
            return sum(bool(server["authoritative"]) for server in status["servers"])
    return 0


def test_one_surviving_server_is_recovered_to_a_healthy_cluster_without_changes_on_hosts(
    site: Lab, tmp_path: Path
) -> None:
    survivor, second, third = site.file.servers
    _, host, outcast = site.file.agents
    site.wgmap("peer", "revoke", outcast.name)
    stop(second)
    stop(third)

    wgmap = (program("wgmap"), "--socket", str(survivor.admin_socket))
    backup = execute(*wgmap, "backup", str(tmp_path / "backup"), "--json")
    assert (backup.returncode, json.loads(backup.stdout)["peers"]) == (3, 3), backup.stderr
    assert "stop it first" in execute(*wgmap, "restore", str(survivor.state_dir)).stderr

    stop(survivor)
    source = str(survivor.state_dir)
    founded = execute(program("wgmap-server"), "restore", source, "--config", str(survivor.config))
    [old] = survivor.state_dir.glob("before-restore-*")
    assert f"run wgmap restore {old}," in founded.stderr, "a lab has no systemd"
    start(site, survivor.name, survivor.netns, "wgmap-server", survivor.config)
    wait_until(lambda: authoritative_servers(site) == 1, "it is a cluster", PATIENCE_S)
    site.wgmap("restore", str(old))
    assert json.loads(site.wgmap("peer", "show", outcast.name, "--json"))["revoked"]

    for lost in (second, third):
        add_anew(site, lost, inviter=survivor)
    wait_until(lambda: authoritative_servers(site) == 3, "it has three servers", PATIENCE_S)
    wait_until(lambda: responsive_servers(site, host) > 0, "it answers a host", RECONNECT_S)
